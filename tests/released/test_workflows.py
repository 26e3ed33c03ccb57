"""Today's program finishes the runs that `workflows` has stored, and repeats no step."""

import json
import shutil
from collections import Counter
from datetime import timedelta
from decimal import Decimal

import pytest

from aegis_cluster.sync import Background, StreamingEngine
from tests.integration.golden import unpack
from tests.released import every, outputs
from tests.released.dates import SOON, STORED, booted_at
from tests.released.embedded import finalize
from tests.released.workflows import declare, effects_in
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

RESULTS = {
    "sleeping": ["sleeping: reserve", "sleeping: ship"],
    "blocking": ["blocking: reserve", "blocking: ship"],
    "signalled": ["Oslo", "Storgata"],
    "parent": ["label of lamp", "label of desk"],
    "unanswered": "unanswered: decline",
    "branches": ["branches: ann last", "branches: bob last"],
    "dunning": Decimal("9.90"),
    "failed": Decimal("9.90"),
}


def results_of(folder) -> dict:
    ids = json.loads((folder / "ids.json").read_text())
    tasks, workflows = declare(folder, is_provider_up=True)
    with StreamingEngine.open(folder / "engine") as engine, Background(engine, tasks):
        handles = {name: workflows[name].handle_blocking(id) for name, id in ids.items()}
        assert handles["signalled"].signal("street", "Storgata")
        assert handles["failed"].retry()
        return {name: handle.result(WAIT_MAX_S) for name, handle in handles.items()}


def restore(folder) -> None:
    shutil.rmtree(folder / "engine")
    words = "backup", "restore", folder / "backups", "--embedded", "--into", folder / "engine"
    assert outputs.aegis([*map(str, words), "--json"])[0] == 0
    with StreamingEngine.open(folder / "engine"):
        pass  # the clocks of restored logs stand still until their first start


@every("workflows.tar.gz")
@pytest.mark.parametrize(
    "prepare", [None, finalize, restore], ids=["as stored", "finalized", "restored"]
)
def test_waiting_runs_finish_with_their_keys(file, tmp_path, prepare):
    folder = tmp_path / "stored"
    unpack(file, folder)
    if prepare:
        with booted_at(STORED + timedelta(minutes=1)):
            prepare(folder)
    with booted_at(SOON):
        assert results_of(folder) == RESULTS
    effects = effects_in(folder)
    repeated = {what: count for what, count in Counter(e[0] for e in effects).items() if count > 1}
    assert repeated == {"dunning: charge": 2, "failed: charge": 2}, "only what had failed"
    assert len({key for _, key in effects}) == len({what for what, _ in effects})
