"""Test tools leave their caller's state as it was, and hide no failure."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from contextlib import nullcontext

import pytest

from aegis_cluster import Background, StreamingEngine, Worker
from aegis_cluster.client.subscriptions import hooks, runner
from aegis_cluster.errors import Misuse
from aegis_cluster.stream import Count, StreamProcessor
from aegis_cluster.testing import Sandbox, TopologyTestDriver, simulated


async def doubled(number):
    await asyncio.sleep(0)
    return 2 * number


async def count(state_dir=None):
    async with StreamingEngine.connect(default="./data") as engine:
        for topic in ("in", "out"):
            await engine.create_topic(topic)
        await engine.publish_many("in", range(3))
        app = StreamProcessor(engine, "app", state_dir=state_dir).source("in")
        await (await app.aggregate(Count()).sink("out").start()).finish()
        return (await engine.history("out", 1))[0].payload


def in_world():
    with simulated(seed=7, nodes=1) as world:
        assert world.run(count()) == 3
        return world.trace


def in_failing_world():
    with pytest.raises(TimeoutError), simulated(nodes=0) as world:
        world.run(asyncio.sleep(10), timeout=1)


def in_driver():
    driver = TopologyTestDriver(StreamProcessor(None, "app").source("in").map(doubled).sink("out"))
    driver.pipe("in", 1)
    assert driver.read("out")[0].payload == 2


def in_sandbox():
    with Sandbox() as aegis:
        aegis.engine.create_topic("in")
        aegis.advance("1d")


@pytest.mark.parametrize("tool", [in_world, in_failing_world, in_driver, in_sandbox])
def test_a_tool_runs_within_an_event_loop(tool):
    def state():
        loop = asyncio.get_running_loop()
        return loop, asyncio.current_task(), sys.get_asyncgen_hooks(), dict(os.environ)

    async def cell():
        before = state()
        result = tool()
        assert state() == before
        await asyncio.create_task(doubled(1))
        return result

    assert asyncio.run(cell()) == tool()


@pytest.mark.parametrize("state_dir", [None, "state"])
def test_a_seed_gives_one_run_and_leaves_no_files(tmp_path, monkeypatch, state_dir):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    traces = set()
    for _ in range(2):
        with simulated(seed=7, nodes=1) as world:
            assert world.run(count(state_dir)) == 3
            assert any(tmp_path.rglob("*.sqlite"))
            traces.add(world.trace)
        assert [path.name for path in tmp_path.rglob("*")] == [state_dir] * bool(state_dir)
    assert len(traces) == 1


def test_a_run_depends_neither_on_job_hooks_nor_on_source_directories(monkeypatch):
    async def handle(job):
        try:
            int(job.payload)
        except ValueError as error:
            raise ExceptionGroup("no number", [error]) from error

    async def main():
        async with StreamingEngine.connect() as engine:
            await engine.create_topic("jobs")
            async with Background(engine, Worker("jobs", "workers", handle)):
                task = await engine.enqueue("jobs", "x", max_deliveries=1)
                return (await task.wait()).traceback

    def run(job_hooks):
        for module in (hooks, runner):
            monkeypatch.setattr(module, "HOOKS", dict.fromkeys(job_hooks))
        with simulated(seed=7, nodes=1) as world:
            return world.run(main()), world.trace

    traceback, trace = run([])
    assert run([nullcontext]) == (traceback, trace)
    assert "int(job.payload)" in traceback
    assert os.sep not in traceback


async def fail(kind=AssertionError):
    raise kind("wrong total")


async def fail_aside():
    asyncio.create_task(fail())  # noqa: RUF006 - as a careless test does
    await asyncio.sleep(0.1)


@pytest.mark.parametrize(
    ("start", "kind"),
    [
        (lambda world: world.start(fail(), "checker"), AssertionError),
        (lambda world: world.start(fail(KeyError), "checker"), KeyError),
        (lambda world: world.start(fail_aside(), "checker"), AssertionError),
        (lambda world: world.program("checker").start(fail()), AssertionError),
    ],
)
def test_the_end_of_the_block_raises_the_failure_of_a_program(start, kind):
    def run():
        with simulated(nodes=0) as world:
            kept = start(world)
            world.run(asyncio.sleep(1))
        return kept

    with pytest.raises(kind, match="wrong total") as caught:
        run()
    assert "checker" in caught.value.__notes__[0]


def test_the_error_of_the_block_names_the_failures_of_programs():
    def run():
        with simulated(nodes=0) as world:
            world.start(fail(), "server")
            world.run(asyncio.sleep(10), timeout=1)

    with pytest.raises(TimeoutError, match="server has failed with AssertionError"):
        run()


def test_killed_programs_and_errors_that_were_seen_fail_nothing():
    with simulated(nodes=0) as world:
        victim = world.start(asyncio.sleep(100))
        with pytest.raises(AssertionError):
            world.run(fail())
        victim.kill()


def test_an_embedded_engine_is_refused_with_a_sentence(tmp_path):
    with simulated(nodes=0) as world, pytest.raises(Misuse, match="cannot run in a simulation"):
        world.run(StreamingEngine.open(tmp_path).start())
