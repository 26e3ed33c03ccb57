"""No task that has not begun outlives purges, whichever coordinators and leaders fail."""

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.subscriptions import purging
from aegis_cluster.testing import simulated
from aegis_cluster.testing.report import Verdict
from chaos.purges import run_seed

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.simulation]


@pytest.mark.parametrize("seed", range(3))
def test_purges_during_failovers_leave_no_task(seed):
    report = run_seed(seed)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["purged"] > 0


@pytest.mark.parametrize(("is_planted", "state"), [(False, "cancelled"), (True, "running")])
def test_a_purge_cancels_a_task_that_no_worker_claims_after_a_failover(
    monkeypatch, is_planted, state
):
    if is_planted:
        monkeypatch.setattr(purging, "UNKNOWN_CONSUMER", "nobody")

    async def receive():
        async with (
            StreamingEngine.connect(world.bootstrap) as engine,
            engine.persistent_subscription("jobs", "q", ack_timeout="5m") as queue,
        ):
            await anext(queue)
            await asyncio.Event().wait()

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic("jobs", partitions=1)
            task = await engine.enqueue("jobs", 1)
            worker = world.start(receive(), "worker")
            await asyncio.sleep(3)
            queue = engine.persistent_subscription("jobs", "q")
            coordinator = (await queue.describe()).coordinator
            next(node for node in world.nodes if node.name == coordinator).kill()
            worker.kill()
            await queue.purge()
            assert (await task.status()).state == state

    with simulated() as world:
        world.run(main())
