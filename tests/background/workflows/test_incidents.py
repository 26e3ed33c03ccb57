"""Incidents that users of DBOS and Temporal have reported, played on three simulated nodes, and
what else needs failovers or a long time."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

from aegis_cluster import (
    Background,
    SignalTimeout,
    StreamingEngine,
    TaskFailed,
    TaskQueue,
    TopicExists,
)
from aegis_cluster.broker.api.table_sizes import table_sizes
from aegis_cluster.broker.subscriptions.workflows import requests, suspending
from aegis_cluster.client.connection.retries import retry_transient
from aegis_cluster.client.workflows import endings
from aegis_cluster.storage.types import StoreLimits
from aegis_cluster.testing import simulated
from chaos.age.environment import DAY_S, Life
from tests.planted import assert_found

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]


class Site:
    """A cluster whose workers run one function, which gets its job and the argument `number`."""

    def __init__(self, world, engine):
        self.world = world
        self.engine = engine
        self.ran = []

    def start(self, function, **options):
        return self.world.start(work(self.world, function, **options), "worker")

    async def enqueue(self, number=0, **options):
        with suppress(TopicExists):
            await self.engine.create_topic("runs", partitions=2)
        call = {"number": number}
        return await self.engine.enqueue("runs", call, headers={"function": "run"}, **options)

    def restart_nodes(self):
        for node in self.world.nodes:
            node.kill("an outage")
            node.start()

    async def note(self, what, seconds=0.0):
        self.ran.append(what)
        await asyncio.sleep(seconds)
        return what

    async def until(self, what):
        while what not in self.ran:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def work(world, function, **options):
    tasks = TaskQueue("runs", **{"concurrency": 20, "ack_timeout": "2s", **options})

    @tasks.workflow
    async def run(number: int):
        return await function(tasks.current_job, number)

    engine = StreamingEngine.connect(world.bootstrap)
    async with engine, Background(engine, tasks) as background:
        await background.wait()


def play(test, **options):
    async def opened():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await test(Site(world, engine))

    with simulated(**options) as world:
        world.run(opened())


def test_gathered_steps_end_in_another_order_after_a_recovery():
    async def test(site):
        async def flow(seconds, job, _):
            steps = (job.step(name, lambda n=name: site.note(n, seconds[n])) for name in "abc")
            return [*await asyncio.gather(*steps), await job.step("last", site.note, "last")]

        first = site.start(partial(flow, {"a": 60, "b": 0.2, "c": 0.1}))
        task = await site.enqueue()
        await site.until("c")
        await asyncio.sleep(1)
        first.kill()
        site.start(partial(flow, {"a": 0, "b": 0.1, "c": 0.2}))
        assert await task.result() == ["a", "b", "c", "last"]
        assert Counter(site.ran) == {"a": 2, "b": 1, "c": 1, "last": 1}

    play(test)


def test_a_wait_that_the_code_has_cancelled_no_longer_shows_as_waiting():
    async def test(site):
        async def flow(job, _):
            with suppress(TimeoutError):
                await asyncio.wait_for(job.wait_for("never"), 30)
            await job.step("after", site.note, "after")
            await job.wait_for("go")

        site.start(flow)
        task = await site.enqueue()
        await site.until("after")
        await asyncio.sleep(5)
        assert [step.name for step in await task.steps() if step.state == "waiting"] == ["go"]

    play(test)


def test_a_worker_dies_between_the_retries_of_a_step():
    async def test(site):
        async def flaky():
            await site.note(len(site.ran))
            raise OSError(111, "refused")

        async def flow(job, _):
            errors = []
            for _ in range(4):
                try:
                    return await job.using(max_deliveries=1).step("call", flaky)
                except ConnectionRefusedError as error:
                    errors.append(error.errno)
                    await job.sleep("pause", 5)
            return errors

        first = site.start(flow)
        task = await site.enqueue()
        await site.until(1)
        await asyncio.sleep(1)
        first.kill()
        site.start(flow)
        assert (await task.result(), site.ran) == ([111] * 4, [0, 1, 2, 3])

    play(test)


@pytest.mark.parametrize("limit", [{"limit": 1}, {"limit_per_key": 1}, {"ordered": True}])
def test_a_recovered_or_sleeping_run_blocks_only_an_ordered_key(limit):
    async def test(site):
        async def flow(job, number):
            await job.step("begin", site.note, f"begin {number}", 0.5)
            await job.sleep("pause", 20)
            await job.step("end", site.note, f"end {number}")

        first = site.start(flow, **limit)
        tasks = [await site.enqueue(number, key="one") for number in range(2)]
        await site.until("begin 0")
        first.kill()
        site.start(flow, **limit)
        await asyncio.sleep(12)
        site.restart_nodes()
        await asyncio.gather(*(task.result() for task in tasks))
        middle = ["end 0", "begin 1"] if "ordered" in limit else ["begin 1", "end 0"]
        assert list(dict.fromkeys(site.ran))[:3] == ["begin 0", *middle]

    play(test)


def test_the_store_restarts_while_the_runs_of_a_dead_worker_are_recovered():
    async def test(site):
        async def flow(job, number):
            await job.step("first", site.note, number)
            return await job.step("second", site.note, -number, 1)

        first = site.start(flow)
        tasks = await asyncio.gather(*(site.enqueue(number) for number in range(1, 51)))
        await site.until(-1)
        first.kill()
        site.start(flow)
        await asyncio.sleep(0.2)
        site.restart_nodes()
        assert await asyncio.gather(*(task.result() for task in tasks)) == [*range(-1, -51, -1)]

    play(test)


def test_a_paused_worker_overlaps_with_its_successor():
    async def test(site):
        async def flow(job, _):
            value = await job.wait_for("value", timeout=0)
            await job.step("first", site.note, "first")
            await asyncio.sleep(1)
            await job.step("second", site.note, value)
            return await job.wait_for("end")

        old = site.start(flow)
        task = await site.enqueue()
        await task.signal("value", "message")
        await site.until("first")
        await asyncio.sleep(0.5)
        old.pause()
        site.start(flow)
        await site.until("message")
        await asyncio.sleep(1)
        old.resume()
        await asyncio.sleep(20)
        await task.signal("end", "over")
        assert await task.result(10) == "over"
        assert site.ran == ["first", "message"]

    play(test)


def test_a_timeout_does_not_begin_again_at_a_recovery():
    async def test(site):
        async def flow(job, _):
            with suppress(SignalTimeout):
                await job.wait_for("answer", timeout=30)

        task = await site.enqueue()
        begun = site.world.now
        for _ in range(4):
            worker = site.start(flow)
            await asyncio.sleep(6)
            worker.kill()
        site.start(flow)
        await task.result()
        assert 30 <= site.world.now - begun < 33

    play(test)


def test_cleanup_code_acts_for_no_run_when_its_worker_shuts_down():
    async def test(site):
        async def flow(job, number):
            try:
                await job.step("work", site.note, f"work {number}", 5)
            finally:
                await job.step("clean", site.note, f"clean {number}")

        task = await site.enqueue()
        worker = asyncio.create_task(work(site.world, flow, time_limit="1s"))
        await site.until("work 0")
        await asyncio.sleep(1.5)
        worker.cancel()
        await asyncio.wait([worker])
        assert "clean 0" not in site.ran
        site.start(flow)
        await task.result()
        assert site.ran[-2:] == ["work 0", "clean 0"]

    play(test)


def test_a_loop_that_swallows_cancellations_does_not_block_its_worker():
    async def test(site):
        async def flow(job, number):
            for _ in range(1_000 * number):
                with suppress(BaseException):
                    await job.sleep("pause", 3600)
            return await asyncio.wait_for(job.step("quick", site.note, number), 5)

        site.start(flow)
        stubborn = await site.enqueue(1)
        assert await (await site.enqueue(0)).result() == 0
        await asyncio.sleep(5)
        assert ((await stubborn.status()).state, site.ran) == ("waiting", [0])

    play(test)


def test_a_result_that_cannot_be_stored_leaves_no_run_pending():
    async def test(site):
        async def flow(job, _):
            await job.step("odd", lambda: site.note(object()))

        site.start(flow)
        with pytest.raises(TaskFailed, match="attempt 1: UnsupportedPayload"):
            await (await site.enqueue()).result()
        assert len(site.ran) == 1

    play(test)


def test_a_dead_lettered_run_holds_up_no_other_and_is_replayed_in_new_code():
    async def test(site):
        async def flow(is_fixed, job, number):
            await job.step("charge", site.note, number)
            await job.sleep("pause", 1)
            return 6 // (number + is_fixed)

        options = {"max_deliveries": 2, "dead_letter": "dead", "retry_delay": 0}
        old = site.start(partial(flow, False), **options)
        tasks = [await site.enqueue(number) for number in (1, 0, 2)]
        assert [(await task.wait()).result for task in tasks] == [6, None, 3]
        await asyncio.sleep(3)
        old.kill()
        site.start(partial(flow, True), **options)
        assert await site.engine.persistent_subscription("runs", "workers").replay_dead_letters()
        assert (await tasks[1].result(), sorted(site.ran)) == (6, [0, 1, 2])

    play(test)


def test_a_signal_ends_a_race_against_a_long_step():
    async def test(site):
        async def flow(job, _):
            calls = [job.step("long", site.note, "long", 500), job.wait_for("stop")]
            branches = list(map(asyncio.create_task, calls))
            done, (other,) = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
            other.cancel()
            await job.sleep("pause", 1)
            return done.pop().result()

        site.start(flow)
        task = await site.enqueue()
        await site.until("long")
        await asyncio.sleep(3)
        await task.signal("stop", "stopped")
        assert (await task.result(5), site.ran) == ("stopped", ["long"])

    play(test)


def test_a_signal_comes_while_its_workflow_is_being_suspended():
    async def test(site):
        async def flow(job, _):
            return await job.wait_for("go")

        async def release_late(*given):
            await site.note("leaving", 1)
            await release(*given)

        release = endings.release
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(endings, "release", release_late)
            site.start(flow)
            task = await site.enqueue()
            await site.until("leaving")
            await task.signal("go", "in time")
            assert (await task.result(10), site.ran) == ("in time", ["leaving"])

    play(test)


def a_worker_needs_no_lock(patch):
    patch.setattr(requests, "_check_lock", lambda *_: None)


def unseen_news_prevent_no_suspension(patch):
    patch.setattr(suspending, "_is_current", lambda workflow, _: workflow is not None)


@pytest.mark.parametrize(
    ("mistake", "test"),
    [
        (a_worker_needs_no_lock, test_a_paused_worker_overlaps_with_its_successor),
        (
            unseen_news_prevent_no_suspension,
            test_a_signal_comes_while_its_workflow_is_being_suspended,
        ),
    ],
)
def test_a_planted_race_is_found(mistake, test):
    def fails():
        try:
            test()
        except (AssertionError, TimeoutError) as error:
            return error
        return None

    assert_found(mistake, fails)


def test_a_year_passes_with_short_retention_and_a_failover_each_month():
    ran = []

    async def charge(month):
        ran.append(month)

    async def flow(job, number):
        for month in range(number):
            await job.step(f"charge-{month}", charge, month)
            await job.sleep("month", "30d")
        return await job.wait_for("early") if number else None

    async def begin(engine):
        await engine.create_topic("runs", partitions=1, retention="1d")
        task = await engine.enqueue("runs", {"number": 12}, headers={"function": "run"}, id="year")
        await task.signal("early", "kept")

    async def other_task(engine):
        await (await engine.enqueue("runs", {"number": 0}, headers={"function": "run"})).result()

    async def result(engine):
        return await retry_transient(engine.task("runs:year").result)

    with simulated(nodes=3) as world, world.scheduler.surroundings:
        life = Life(world, StoreLimits())
        life.do(begin)
        options = {"result_ttl": "1h"}
        life.connect("worker").program.start(work(world, flow, **options))
        for month in range(12):
            life.do(other_task)
            life.others[month % len(life.others)].kill("a failover")
            life.wait(5)
            life.rest(29 * DAY_S)
            assert ran == list(range(month + 1))
            life.rest(DAY_S + 60)
            life.wait(5)
        assert life.do_all([result]) == ["kept"]
        life.wait(5)
        shards = [shard for node in world.nodes for shard in node.running()]
        assert [table_sizes(shard.env)["workflows"] for shard in shards] == [0, 0, 0]
    assert (ran, life.findings) == (list(range(12)), [])
