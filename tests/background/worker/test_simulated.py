"""Under faults every job is done or a dead letter, and the simulator would notice otherwise."""

import pytest

from aegis_cluster.broker.subscriptions.live import LiveSubscription
from aegis_cluster.client.subscriptions import session
from aegis_cluster.client.subscriptions.job_outcomes import JobOutcomes
from aegis_cluster.client.subscriptions.runner import Runner
from aegis_cluster.event import EventStore
from aegis_cluster.testing.report import Verdict
from chaos.workers import run_seed
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run_seed = shared(run_seed)


def an_interrupted_job_is_acknowledged(patch):
    right = Runner._end
    patch.setattr(
        Runner,
        "_end",
        lambda self, job, error: right(self, job, None if self._is_aborted else error),
    )


def the_first_failure_of_a_job_is_its_last(patch):
    async def fail(self, job, error):
        try:
            await job.message.nack(reason=error, retry=False)
        finally:
            self._forget([job.message.lock])

    patch.setattr(JobOutcomes, "_fail", fail)


def a_reply_that_is_lost_with_its_coordinator_costs_a_try(patch):
    patch.setattr(LiveSubscription, "repeated", lambda *_: [])


def a_worker_that_stops_does_not_wait_for_a_failover(patch):
    patch.setattr(session, "FAILOVER_S", 0)
    patch.setattr(session, "LEAVE_S", 0.2)


def messages_are_published_after_their_events(patch):
    right = EventStore.append

    async def append(self, stream, events, *, publish, timeout):
        await right(self, stream, events, timeout=timeout)
        for mail in publish:
            await self.engine.publish(mail.topic, mail.message, delay=mail.delay, timeout=timeout)

    patch.setattr(EventStore, "append", append)


MISTAKES = [
    (an_interrupted_job_is_acknowledged, "jobs", "neither done nor dead"),
    (the_first_failure_of_a_job_is_its_last, "jobs", "died after 1 tries"),
    (a_reply_that_is_lost_with_its_coordinator_costs_a_try, "single tries", "have never run"),
    (a_worker_that_stops_does_not_wait_for_a_failover, "single tries", "have never run"),
    (messages_are_published_after_their_events, "orders", "too many"),
]


@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "workload", "says"), MISTAKES, ids=[m[0].__name__ for m in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(mistake, workload, says):
    find(mistake, lambda seed: any(says in text for text in run_seed(seed, workload).problems))


@pytest.mark.simulation
@pytest.mark.parametrize(
    ("seed", "workload", "counted"),
    [(0, "jobs", "tracebacks"), (1, "single tries", "stops"), (0, "orders", "orders")],
)
def test_without_a_mistake_all_promises_are_kept(seed, workload, counted):
    report = run_seed(seed, workload)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts[counted] > 0
