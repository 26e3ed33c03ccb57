"""The cluster keeps its promises under faults that broke other systems or this one."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulation import run_seed
from chaos import scenarios
from chaos.soak import describe

if TYPE_CHECKING:
    from collections.abc import Mapping

pytestmark = pytest.mark.usefixtures("quiet")

SEEDS = (3, 0, 1, 2, 4, 5, 6, 7)


@pytest.mark.simulation
@pytest.mark.timeout(300)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "faults",
    [
        scenarios.PAUSE_KILL,
        scenarios.PARTITION_KILL,
        scenarios.POWER,
        scenarios.OLD_LEADER,  # with seed 3, the last frame of a follower contradicts the leader's
        scenarios.BAD_DISK,
        scenarios.FAILED_SYNC,
        scenarios.QUIET,
        scenarios.TORN,
        scenarios.WIPED,
        scenarios.MOVES,
        scenarios.FALLING_LEADERS,
        scenarios.LEASE,
        scenarios.SCAVENGING,
        scenarios.FULL_TABLES,
    ],
    ids=[
        "pause-kill",
        "partition-kill",
        "power",
        "old-leader",
        "bad-disk",
        "failed-sync",
        "quiet",
        "torn",
        "wiped",
        "moves",
        "falling-leaders",
        "lease",
        "scavenging",
        "full-tables",
    ],
)
def test_promises_are_kept(faults: Mapping[str, int], seed: int) -> None:
    nodes = 4 if faults is scenarios.MOVES else 3
    report = run_seed(seed, scenarios.scenario(seed, faults, nodes=nodes))
    assert report.verdict is Verdict.OK, describe(report)
