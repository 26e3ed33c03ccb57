"""Release 0.4 continues today's live tables, or refuses them until its own reset."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.rolling.programs import TODAY, NotThere, released

pytestmark = [pytest.mark.release, pytest.mark.slow, pytest.mark.timeout(900)]
UNFINISHED = "`aegis stream reset app` has not finished"


@pytest.mark.parametrize("partitions", [1, 2])
def test_two_releases_take_turns(partitions, tmp_path):
    try:
        old = released("0.4.0")
    except NotThere as error:
        pytest.skip(str(error))
    turns = [
        (old, "0", ""),  # the cluster is not finalized
        (TODAY, "0 run", ""),
        (old, "0 run", ""),
        (TODAY, "1 run", ""),
        (old, "1 run", ""),
        (TODAY, "2 deploy", ""),
        (old, "2 run", UNFINISHED),
        (TODAY, "2 run reset", ""),
        (old, "2 run", UNFINISHED),
        (old, "2 reset run", ""),
        (TODAY, "3 run reset run", ""),
        (old, "3 run", ""),
        (TODAY, "3 run", ""),
    ]
    for program, words, refusal in turns:
        command = [sys.executable, "-P", Path(__file__).with_name("live.py"), str(partitions)]
        done = subprocess.run(
            [*command, *words.split()],
            cwd=tmp_path,
            env=program.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        is_right = refusal in done.stderr if refusal else done.returncode == 0
        assert is_right, (program.version, words, done.stderr)
