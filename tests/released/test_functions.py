"""An upgrade alone is no edit of a function, and hides none."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.rolling.programs import TODAY, NotThere, released

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

UNCHANGED = {"replayed": 0, "projected": 1, "cents": 50, "steps": ["kept"]}
EDITED = {"replayed": 1, "cents": 500, "steps": ["filled", "kept"]}
"""The projection then gets all events again: the account's, and one of each run."""


@pytest.fixture
def run(tmp_path):
    def run(release: str | None = None, *, factor: int = 1, rate: int = 10) -> dict:
        try:
            program = TODAY if release is None else released(release)
        except NotThere as reason:
            pytest.skip(str(reason))
        script = Path(__file__).with_name("functions.py")
        command = [sys.executable, "-P", script, str(factor), str(rate)]
        return json.loads(subprocess.check_output(command, cwd=tmp_path, env=program.environment))

    return run


def test_an_upgrade_rebuilds_nothing_and_a_later_edit_is_noticed(run):
    run("0.5.0")
    assert run() == UNCHANGED
    assert run(rate=100) == EDITED | {"projected": 4}


@pytest.mark.release
def test_an_edit_that_comes_with_the_upgrade_is_noticed(run):
    run("0.5.0")
    assert run(factor=10) == EDITED | {"projected": 3}


@pytest.mark.release
@pytest.mark.parametrize("release", ["0.2.0", "0.3.0", "0.4.0"])
def test_an_upgrade_from_an_older_release_rebuilds_nothing(run, release):
    has_table = "steps" in run(release)
    found = run()
    assert found == (UNCHANGED if has_table else UNCHANGED | {"steps": found["steps"]})
