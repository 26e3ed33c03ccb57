"""Runs that the previous release has begun take the same path in this one, and repeat no step."""

import shutil
import subprocess
import sys
from collections import Counter

import pytest

from aegis_cluster.sync import Background, StreamingEngine
from tests.versions.begun_workflows import declare
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]

PATHS = {
    "loop": [],
    "naps": ["naps after-slow", "naps after-quick"],
    "slow_step": ["slow_step fallback"],
    "reminders": ["reminders remind-0", "reminders remind-1"],
    "race": [0, "race after"],
    "family": [0, 1],
}


def test_begun_runs_go_on_or_are_held(old, tmp_path):
    stored = tmp_path / "stored"
    stored.mkdir()
    command = [sys.executable, "-P", "-m", "tests.versions.begun_workflows", stored]
    subprocess.run(command, env=old.environment, check=True)
    before = Counter((stored / "effects").read_text().splitlines())
    for edit, held in (("", None), ("removed", None), ("fee", "loop")):
        folder = shutil.copytree(stored, tmp_path / f"edit-{edit}")
        tasks, _ = declare(folder, edit)
        paths = {name: path for name, path in PATHS.items() if name != held}
        with StreamingEngine.open(folder / "engine") as engine, Background(engine, tasks):
            runs = {name: engine.task(f"orders:{name}") for name in PATHS}
            assert all([run.signal("go") for run in runs.values()])  # noqa: C419
            assert {name: runs[name].result(WAIT_MAX_S) for name in paths} == paths
            if (run := runs.get(held)) is not None:
                wait_until(lambda run=run: "fee-0" in (run.status().waiting_reason or ""), "held")
        added = Counter((folder / "effects").read_text().splitlines()) - before
        assert added == {f"{name} last": 1 for name in paths}
