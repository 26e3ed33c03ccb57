"""A cluster is upgraded from the last release while clients of both releases use it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster import versions
from chaos.processes.checks import Verdict
from chaos.processes.run import describe
from chaos.rolling.run import Run
from chaos.rolling.schedule import Turn

if TYPE_CHECKING:
    from pathlib import Path

    from chaos.rolling.programs import Program

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

TURNS = [
    Turn("node-1", is_new=True, killed=False),
    Turn("node-1", is_new=False, killed=False),
    Turn("node-2", is_new=True, killed=True),
    Turn("node-3", is_new=True, killed=False),
    Turn("node-1", is_new=True, killed=False),
]


@pytest.mark.parametrize("keys", [True, pytest.param(False, marks=pytest.mark.release)])
def test_a_rolling_upgrade_loses_and_repeats_nothing_and_then_refuses_old_nodes(
    keys: bool, old: Program, tmp_path: Path
) -> None:
    reported: list[str] = []
    # The time of a write depends on the machine's load, so only the command checks a short limit.
    run = Run(5, TURNS, old, tmp_path / "run", reported.append, gap_max_s=60.0, keys=keys)
    rolled, judgements = run.run()
    print(*reported, rolled.longest_gap(), sep="\n")  # noqa: T201
    assert [
        judgement for judgement in judgements if judgement.verdict is not Verdict.VALID
    ] == [], describe(judgements)
    said = "\n".join(reported)
    assert f"install aegis-cluster {versions.name_of(versions.NEWEST)} on this node" in said
    assert f"Node 2 runs aegis-cluster {old.version}, and this cluster is finalized" in said
    assert f"9.9.0, which does not work with {versions.PROGRAM}" in said
