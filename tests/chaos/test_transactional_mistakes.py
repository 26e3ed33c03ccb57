"""The simulator finds every mistake that is planted in transactions, groups and compaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import pytest

from aegis_cluster.broker.transactions.coordinator import TransactionCoordinator
from aegis_cluster.testing.report import Verdict
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.wire.messages.transactions import Phase
from chaos.scenarios import transactional
from tests.chaos import transactional_mistakes as planted
from tests.planted import find

if TYPE_CHECKING:
    from aegis_cluster.ids import LogIndex
    from tests.planted import Mistake

pytestmark = [pytest.mark.mistakes, pytest.mark.usefixtures("quiet")]

SEEDS_MAX: Final = 60
"""The number of seeds to try, from 0, if the known seed does not find the mistake."""

LOST_TO_ITS_GROUP: Final[dict[str, Any]] = {
    "workers": 2,
    "tellers": 0,
    "inputs": 1,
    "timeout_ms": 6_000,
    "think_us": 1_500 * MS,
    "fault_kinds": ("freeze",),
    "fault_every_us": 800 * MS,
}
"""Workers freeze for longer than their session, after they sent results and before they commit
positions."""

CUT_OFF: Final[dict[str, Any]] = {
    "nodes": 5,
    "timeout_ms": 1_000,
    "fault_kinds": ("freeze",),
    "fault_every_us": 150_000,
    "tellers": 4,
}
"""A coordinator reaches the leaders of other logs, but not the replicas of its own. Clients with an
open transaction freeze until the next coordinator ends it."""

APPLIED_AGAIN: Final[dict[str, Any]] = {"restarts": True, "balance_bytes": 200}

MISTAKES: Final[list[tuple[Mistake, dict[str, int], dict[str, Any]]]] = [
    (planted.offset_commits_are_not_fenced, {}, LOST_TO_ITS_GROUP),
    (planted.markers_leave_before_the_decision_is_durable, {"cut_coordinator": 1}, CUT_OFF),
    (planted.fetches_that_waited_ignore_the_last_stable_offset, {}, {}),
    (planted.sequences_are_lost_with_the_leader, {"cut_leader": 2, "reset": 2}, {}),
    (planted.compaction_drops_markers, {}, APPLIED_AGAIN),
]


def is_found(seed: int, faults: dict[str, int], load: dict[str, Any]) -> bool:
    """Whether a promise is broken. Errors do not count, since the mistake itself may raise them."""
    plan = transactional(seed, faults, **{"repeated": 0.0, "restarts": False, **load})
    if load is APPLIED_AGAIN:
        plan.snapshot_frames = 100_000
    simulation = Simulation(seed, plan)
    with pytest.MonkeyPatch.context() as patch:
        if load is CUT_OFF:
            aim_at_decisions(simulation, patch)
        return simulation.run().verdict is Verdict.SAFETY


def aim_at_decisions(simulation: Simulation, patch: pytest.MonkeyPatch) -> None:
    """Cut a coordinator off when it decides to commit, and freeze that client, so that the next
    coordinator aborts. Chance seldom brings the three together."""
    after_commit = TransactionCoordinator._after_commit

    def aimed(self: TransactionCoordinator, index: LogIndex, name: str) -> None:
        run = simulation.transactions
        if run._active and self.state_machine.get(name).phase is Phase.COMMITTING:
            replica = self.partition.replica
            me = int(replica.me.node)
            others = {int(member.node) for member in replica.membership.members} - {me}
            simulation.network.cut([(me, other) for other in others], break_after_us=SECOND)
            simulation.scheduler.after(2 * SECOND, simulation.network.mend)
            client = run._now[name].program
            client.pause()
            simulation.scheduler.after(3 * SECOND, client.resume)
        after_commit(self, index, name)

    patch.setattr(TransactionCoordinator, "_after_commit", aimed)


@pytest.mark.sampled_mistakes
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("mistake", "faults", "load"), MISTAKES, ids=[row[0].__name__ for row in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(
    mistake: Mistake, faults: dict[str, int], load: dict[str, Any]
) -> None:
    find(mistake, lambda seed: is_found(seed, faults, load), SEEDS_MAX)
