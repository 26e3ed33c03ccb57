"""No message for later comes early, twice or never, and the simulator would notice."""

import pytest

from aegis_cluster.broker.delayed import clock, planning
from aegis_cluster.broker.delayed.arrivals import ReceivedBatchIndexes
from aegis_cluster.broker.delayed.commands import ClockReading
from aegis_cluster.broker.delayed.timetable import Timetable
from aegis_cluster.testing.report import Verdict
from chaos.delayed_messages import run_seed
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run_seed = shared(run_seed)


def messages_wait_by_the_time_of_day(patch):
    def now(self):
        wall_ms = self._machine.wall_ms()
        return ClockReading(wall_ms, wall_ms, False)

    patch.setattr(clock.ElapsedClock, "now", now)


def a_repeated_shipment_is_appended_again(patch):
    patch.setattr(ReceivedBatchIndexes, "index_of", lambda *_: None)


def the_log_is_cut_without_copies_of_what_waits(patch):
    patch.setattr(planning, "within", lambda *_: [])
    patch.setattr(Timetable, "needed_from", lambda self: self.progress().offset)


MISTAKES = [
    (messages_wait_by_the_time_of_day, "came early"),
    (a_repeated_shipment_is_appended_again, "came twice"),
    (the_log_is_cut_without_copies_of_what_waits, "never came"),
]


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(("mistake", "says"), MISTAKES, ids=[m.__name__ for m, _ in MISTAKES])
def test_some_seed_finds_the_planted_mistake(mistake, says):
    find(mistake, lambda seed: any(says in problem for problem in run_seed(seed).problems))


@pytest.mark.simulation
@pytest.mark.parametrize("workload", ["later", "retries"])
def test_without_a_mistake_all_promises_are_kept(workload):
    report = run_seed(1, workload)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts[workload] > 0
