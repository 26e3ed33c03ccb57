"""The defaults of every release are still the defaults."""

from __future__ import annotations

import json

import pytest

from aegis_cluster import StreamingEngine, config, versions
from aegis_cluster.cli.app import app
from tests.released import FOLDER, every
from tests.released.defaults import describe_defaults
from tests.released.describe import commands

pytestmark = pytest.mark.slow

CHANGED_BY_0_3 = {
    # Another spelling of the same behaviour.
    "[streaming.consumer] auto_commit",
    "aegis publish --file",
    "aegis_cluster.cdc.CDCConfig ack_mode",
    "aegis_cluster.cdc.subscription.CDCConfig ack_mode",
    # They decide only speed and size.
    "[streaming.producer] batch_size",
    "new topic feed compression",
    # What only the package itself has used.
    "aegis_cluster.Subscriber.positions_in_hand",
    "aegis_cluster.Transaction.send_encoded",
    "aegis_cluster.cdc.postgres.Basis",
    "aegis_cluster.testing.plan.Plan limits direct_group_bytes",
    "aegis_cluster.testing.plan.Plan limits direct_groups",
    "aegis_cluster.wire.batch.BatchBuilder.append",
}
"""Where 0.3.0 differs from earlier releases. Its own values have no exception."""


@pytest.fixture(scope="module")
def today(tmp_path_factory):
    return describe_defaults(tmp_path_factory.mktemp("defaults"))


def changes(then, now, place=""):
    """Yield each default that is missing or has another value."""
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            yield from changes(value, now.get(name, "gone"), f"{place} {name}".strip())
    elif then != now:
        yield f"{place}: {then} -> {now}"


def changes_since(file, now) -> list[str]:
    release = versions.release_of(file.parent.name)
    newest = f" finalized: {release} -> {versions.NEWEST}"  # both mean "this release"
    known = CHANGED_BY_0_3 if release < 3 else ()
    return [
        change
        for change in changes(json.loads(file.read_text()), now)
        if not change.endswith(newest) and change.partition(":")[0] not in known
    ]


@every("defaults.json")
def test_no_default_has_changed(file, today):
    assert changes_since(file, today) == [], "give the new behaviour an option"


def test_a_changed_argument_flag_and_setting_are_found(monkeypatch, tmp_path):
    (count,) = (p for p in dict(commands(app))["aegis later list"].params if "--count" in p.opts)
    monkeypatch.setattr(count, "default", 21)
    monkeypatch.setattr(StreamingEngine.list_waiting, "__defaults__", (101,))
    monkeypatch.setattr(config.NodeConfig.__dataclass_fields__["shards"], "default", 2)
    assert set(changes_since(FOLDER / "0.3.0/defaults.json", describe_defaults(tmp_path))) >= {
        "aegis later list --count: 20 -> 21",
        "aegis_cluster.StreamingEngine.list_waiting limit: 100 -> 101",
        "[node] shards: 1 -> 2",
    }
