"""The defaults of the last release are still the defaults, unless the changelog names them."""

from __future__ import annotations

import json

import pytest

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.cli.app import app
from aegis_cluster.node_config import NodeConfig
from tests.released import LAST
from tests.released.breaks import unplanned
from tests.released.defaults import KEYWORDS, describe_defaults
from tests.released.describe import commands

pytestmark = pytest.mark.slow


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


def changes_since(now) -> list[str]:
    """Names count only if the manual shows them, or if they hold the options of such calls."""
    shown = set(json.loads((LAST / "manual.json").read_text()))
    then = {
        place: defaults
        for place, defaults in json.loads((LAST / "defaults.json").read_text()).items()
        if not place.startswith("aegis_") or place in shown or place.startswith((*KEYWORDS,))
    }
    newest = f" finalized: {versions.PREVIOUS} -> {versions.NEWEST}"  # both mean "this release"
    return [change for change in changes(then, now) if not change.endswith(newest)]


def test_no_default_has_changed(today):
    assert unplanned(changes_since(today)) == [], "name it in `breaks` and in the changelog"


def test_a_changed_argument_flag_and_setting_are_found(monkeypatch, tmp_path):
    (count,) = (p for p in dict(commands(app))["aegis task list"].params if "--count" in p.opts)
    monkeypatch.setattr(count, "default", 21)
    monkeypatch.setattr(StreamingEngine.list_tasks, "__defaults__", (None, 101))
    monkeypatch.setattr(NodeConfig.__dataclass_fields__["shards"], "default", 2)
    assert set(changes_since(describe_defaults(tmp_path))) >= {
        "aegis task list --count: 20 -> 21",
        "aegis_cluster.StreamingEngine.list_tasks limit: 100 -> 101",
        "[node] shards: 1 -> 2",
    }
