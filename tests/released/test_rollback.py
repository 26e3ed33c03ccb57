"""The previous release goes on with what today's processors, connectors and mirrors store."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from chaos.rolling.programs import PREVIOUS, TODAY, NotThere, released

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


def test_two_releases_take_turns_before_the_upgrade_is_finalized(tmp_path):
    try:
        old = released(PREVIOUS)
    except NotThere as error:
        pytest.skip(str(error))
    turns = [
        (old, ""),
        (TODAY, "crash"),
        (old, ""),
        (TODAY, "cents convert replay"),
        (old, "cents convert revised"),
        (TODAY, "cents convert revised"),
    ]
    counts = []
    for program, words in turns:
        command = [sys.executable, "-P", Path(__file__).with_name("rollback.py"), *words.split()]
        counts.append(int(subprocess.check_output(command, cwd=tmp_path, env=program.environment)))
    each_turn = counts[2] - counts[1]
    assert each_turn > 0
    assert counts == [counts[0] + n * each_turn for n in range(len(turns))]
