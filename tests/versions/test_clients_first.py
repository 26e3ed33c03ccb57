"""An application may be upgraded before the nodes, and get new queues meanwhile."""

from contextlib import contextmanager

import pytest

from aegis_cluster import Background, ConfigError, TaskQueue
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes
from chaos.rolling.programs import TODAY
from tests.engine.test_tasks import working
from tests.places import RealCluster
from tests.waiting import WAIT_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]


@contextmanager
def previous_nodes(old, folder):
    try:
        old.aegis(folder, "cluster", "up", "--base-port", str(free_base_port()))
        yield RealCluster(bootstrap_of(load_nodes(folder))).run_with_engine
    finally:
        TODAY.aegis(folder, "cluster", "down")


@pytest.fixture(scope="module")
def run(old, module_path):
    with previous_nodes(old, module_path) as run:
        yield run


@pytest.mark.parametrize("first", ["task", "worker"])
def test_a_new_queue_runs_tasks(run, first):
    async def work(engine):
        await engine.create_topic(first)
        tasks = [await engine.enqueue(first, 0)] if first == "task" else []
        async with working(engine, first):
            tasks.append(await engine.enqueue(first, len(tasks), id="may"))
            assert [await task.result(WAIT_MAX_S) for task in tasks] == [*range(len(tasks))]

    run(work)


def test_a_new_subscription_runs_tasks(run):
    async def work(engine):
        await engine.create_topic("plain")
        async with engine.persistent_subscription("plain", "workers") as jobs:
            task = await engine.enqueue("plain", 1)
            await (await anext(jobs)).ack()
            assert await task.result(WAIT_MAX_S) is None

    run(work)


def test_a_new_task_queue_runs_tasks(run):
    tasks = TaskQueue("functions")

    @tasks.task
    async def double(number: int) -> int:
        return 2 * number

    async def work(engine):
        async with Background(engine, tasks):
            assert await (await double.enqueue(2)).result(WAIT_MAX_S) == 4

    run(work)


def test_the_queue_after_a_deleted_one_waits_for_newer_nodes(old, tmp_path):
    async def refused(engine):
        await engine.create_topic("jobs")
        async with working(engine, "jobs", name="old"):
            await (await engine.enqueue("jobs", 1)).result(WAIT_MAX_S)
        await engine.persistent_subscription("jobs", "old").delete()
        with pytest.raises(ConfigError, match="upgrade the nodes first"):
            async with engine.persistent_subscription("jobs", "new"):
                pass

    async def continued(engine):
        async with engine.persistent_subscription("jobs", "new") as jobs:
            await engine.enqueue("jobs", 2)
            return (await anext(jobs)).payload

    with previous_nodes(old, tmp_path) as run:
        run(refused)
        TODAY.aegis(tmp_path, "cluster", "down")
        TODAY.aegis(tmp_path, "cluster", "up")
        assert run(continued) == 2
