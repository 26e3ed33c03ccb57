"""Ordinary asyncio code and a real engine run in a simulated world."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import secrets
import sqlite3
import subprocess
import sys
import threading
import time
import uuid
from contextlib import closing, suppress
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, StreamingEngine, versions
from aegis_cluster.errors import Misuse, OutcomeUnknown, Refused
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.scheduler import Runaway
from aegis_cluster.testing.world import World

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from aegis_cluster.testing.simulator.program import Program

ROOT = Path(__file__).parents[2]
HOUR = 3_600.0


# Time


def test_sleeps_take_only_simulated_time_and_end_in_order() -> None:
    async def main() -> list[str]:
        woke: list[str] = []

        async def sleeper(name: str, seconds: float) -> None:
            await asyncio.sleep(seconds)
            woke.append(name)

        await asyncio.gather(sleeper("b", 2 * HOUR), sleeper("a", HOUR), sleeper("c", 3 * HOUR))
        assert asyncio.get_running_loop().time() >= 3 * HOUR
        return woke

    with simulated(nodes=0) as world:
        assert world.run(main(), timeout=4 * HOUR) == ["a", "b", "c"]
        assert 3 * HOUR <= world.now < 3 * HOUR + 1


def test_timeouts_timers_and_cancellation_work_as_in_asyncio() -> None:
    async def main() -> list[object]:
        loop = asyncio.get_running_loop()
        seen: list[object] = []
        loop.call_later(5, seen.append, "later")
        loop.call_later(1, seen.append, "never").cancel()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(10):
                await asyncio.Event().wait()
        seen.append(round(loop.time(), 3))
        with pytest.raises(ExceptionGroup):
            await _fail_together()
        seen.append(round(loop.time(), 3))
        return seen

    with simulated(nodes=0) as world:
        assert world.run(main()) == ["later", 10.0, 10.0]


async def _fail_together() -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(1_000))
        group.create_task(_fail())


async def _fail() -> None:
    raise ValueError("on purpose")


def test_cancelled_timers_are_removed() -> None:
    async def main() -> int:
        loop = asyncio.get_running_loop()
        for _ in range(10_000):
            loop.call_later(HOUR, print).cancel()
            await asyncio.sleep(0.001)
        return len(loop._timers)

    with simulated(nodes=0) as world:
        assert world.run(main()) < 1_000


def test_blocking_work_in_a_thread_takes_simulated_time_and_lets_other_tasks_run() -> None:
    async def main() -> list[str]:
        done: list[str] = []

        async def aside(name: str, seconds: float) -> None:
            await asyncio.to_thread(time.sleep, seconds)
            done.append(name)

        async def tick() -> None:
            await asyncio.sleep(1)
            done.append("tick")

        await asyncio.gather(aside("long", 3), aside("short", 2), tick())
        before = time.monotonic()
        time.sleep(4)  # noqa: ASYNC251 - that is what is tested
        assert round(time.monotonic() - before, 3) == 4
        return done

    with simulated(nodes=0) as world:
        assert world.run(main()) == ["tick", "short", "long"]
        assert world.now >= 7


def test_a_blocked_event_loop_holds_up_only_its_own_program() -> None:
    seen: list[tuple[str, int]] = []

    async def tick(name: str, blocks: float) -> None:
        for _ in range(3):
            await asyncio.sleep(1)
            seen.append((name, round(time.monotonic())))
            time.sleep(blocks)  # noqa: ASYNC251 - that is what is tested

    with simulated(nodes=0) as world:
        world.start(tick("quick", 0))
        world.run(tick("slow", 5))
    assert [at for name, at in seen if name == "quick"] == [1, 2, 3]
    assert [at for name, at in seen if name == "slow"] == [1, 7, 13]


def test_an_executor_with_one_thread_runs_its_jobs_in_order() -> None:
    from concurrent.futures import ThreadPoolExecutor

    async def main() -> list[int]:
        loop, done = asyncio.get_running_loop(), []
        single_thread = ThreadPoolExecutor(1)

        def work(number: int) -> None:
            done.append(number)
            time.sleep(5 - number)

        await asyncio.gather(*(loop.run_in_executor(single_thread, work, n) for n in range(4)))
        return done

    with simulated(nodes=0) as world:
        assert world.run(main()) == [0, 1, 2, 3]
        assert world.now >= 14


def test_a_loop_that_only_reads_the_clock_is_stopped() -> None:
    async def busy() -> None:
        while True:
            asyncio.get_running_loop().time()

    with simulated(nodes=0) as world, pytest.raises(Runaway, match="looks at the clock for ever"):
        world.run(busy())


def test_a_runaway_error_passes_through_every_task() -> None:
    async def main() -> None:
        with suppress(Exception):
            await asyncio.gather(_spin(), _spin())

    async def _spin() -> None:
        raise Runaway("more and more")

    with simulated(nodes=0) as world, pytest.raises(Runaway):
        world.run(main())


def test_a_program_that_never_ends_times_out() -> None:
    async def main() -> None:
        await asyncio.Event().wait()

    with simulated(nodes=0) as world, pytest.raises(TimeoutError, match="within 60 simulated"):
        world.run(main(), timeout=60)


# Random values, clocks and ids


def _drawn() -> list[object]:
    return [
        uuid.uuid4(),
        os.urandom(4),
        secrets.token_hex(4),
        random.random(),
        time.time(),
        time.monotonic_ns(),
        os.getpid(),
    ]


async def _draw() -> list[object]:
    return _drawn()


def test_what_a_library_draws_does_not_change_the_random_values_of_others() -> None:
    async def draw(library_draws: int) -> list[object]:
        for _ in range(library_draws):
            FunctionType(_drawn.__code__, globals() | {"__name__": "library"})()
        return _drawn()[:3]

    def once(library_draws: int) -> list[object]:
        with simulated(1, nodes=0) as world:
            return world.run(draw(library_draws))

    assert once(0) == once(3)


def test_random_values_and_clocks_follow_the_seed_and_are_restored_afterwards() -> None:
    def once(seed: int) -> list[object]:
        with simulated(seed, nodes=0) as world:
            return world.run(_draw())

    state, real = random.getstate(), (time.time, os.urandom, os.getpid, threading.Thread.start)
    assert once(1) == once(1)
    assert not set(once(1)[:4]) & set(once(2)[:4])
    assert random.getstate() == state
    assert (time.time, os.urandom, os.getpid, threading.Thread.start) == real
    assert abs(time.time() - _drawn()[4]) < HOUR


def test_each_program_has_its_own_wall_clock() -> None:
    async def now() -> float:
        return time.time()

    with simulated(nodes=0) as world:
        ahead = world.program("ahead")
        ahead.wall_offset_us = 3_600_000_000
        task = ahead.start(now())
        assert round(world.run(now()) - task.result()) == -3_600


def test_other_threads_have_the_real_clock() -> None:
    asked, reported = threading.Event(), threading.Event()
    found: list[float] = []

    def ask() -> None:
        asked.wait()
        found.append(time.time())
        reported.set()

    async def main() -> float:
        asked.set()
        reported.wait()
        return time.time()

    thread = threading.Thread(target=ask)
    thread.start()
    with simulated(nodes=0) as world:
        here = world.run(main())
    thread.join()
    assert found[0] - here > HOUR


# Calls that cannot be simulated


@pytest.mark.parametrize(
    ("call", "why"),
    [
        (lambda loop: loop.add_reader(0, print), "no sockets of the machine"),
        (lambda loop: loop.add_signal_handler(15, print), "no signals"),
        (lambda loop: loop.subprocess_exec(print, "true"), "no other processes"),
        (lambda _: threading.Thread(target=print, name="mine").start(), "'mine' cannot run"),
    ],
)
def test_calls_that_cannot_be_simulated_are_refused_with_a_reason(call: object, why: str) -> None:
    async def main() -> None:
        call(asyncio.get_running_loop())

    with simulated(nodes=0) as world, pytest.raises(Misuse, match=why):
        world.run(main())


def test_a_world_cannot_run_within_itself() -> None:
    with simulated(nodes=0) as world:

        async def main() -> None:
            work = _draw()
            try:
                world.run(work)
            finally:
                work.close()

        with pytest.raises(Misuse, match="runs already"):
            world.run(main())


# Killed and paused programs


def test_a_killed_program_runs_no_more_code() -> None:
    seen: list[str] = []

    async def victim() -> None:
        try:
            while True:
                await asyncio.sleep(1)
                seen.append("tick")
        finally:
            seen.append("end")

    async def main(world: World) -> list[str]:
        program = world.start(victim())
        await asyncio.sleep(3.5)
        program.kill()
        await asyncio.sleep(10)
        return list(seen)

    with simulated(nodes=0) as world:
        assert world.run(main(world)) == ["tick"] * 3


def test_a_killed_program_releases_its_database_locks(tmp_path: Path) -> None:
    path = tmp_path / "orders.db"

    async def insert(number: int, *, hangs: bool) -> None:
        with closing(sqlite3.connect(path, timeout=0)) as db:
            db.execute("CREATE TABLE IF NOT EXISTS orders (id)")
            db.execute("INSERT INTO orders VALUES (?)", [number])
            if hangs:
                await asyncio.sleep(HOUR)
            db.commit()

    async def main(world: World) -> list[tuple[int]]:
        program = world.start(insert(1, hangs=True))
        await asyncio.sleep(1)
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            await insert(2, hangs=False)
        program.kill()
        await insert(3, hangs=False)
        with closing(sqlite3.connect(path)) as db:
            return db.execute("SELECT id FROM orders").fetchall()

    with simulated(nodes=0) as world:
        assert world.run(main(world)) == [(3,)]


def test_timers_of_a_paused_program_fire_once_it_resumes() -> None:
    seen: list[int] = []

    async def ticker() -> None:
        for _ in range(3):
            await asyncio.sleep(1)
            seen.append(round(time.monotonic()))

    async def main(world: World) -> None:
        program = world.start(ticker())
        await asyncio.sleep(1.5)
        program.pause()
        await asyncio.sleep(10)
        program.resume()
        await asyncio.sleep(5)

    with simulated(nodes=0) as world:
        world.run(main(world))
    assert seen == [1, 12, 13]


# Streams


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while line := await reader.readline():
        writer.write(line.upper())
        await writer.drain()
    writer.close()


async def _serve() -> None:
    async with await asyncio.start_server(_echo, port=7) as server:
        await server.serve_forever()


def test_programs_exchange_data_over_streams() -> None:
    async def main() -> list[bytes]:
        reader, writer = await asyncio.open_connection("server", 7)
        writer.write(b"a\nbc\n")
        lines = [await reader.readline(), await reader.readline()]
        writer.write_eof()
        lines.append(await reader.read())
        writer.close()
        await writer.wait_closed()
        return lines

    with simulated(nodes=0) as world:
        world.start(_serve(), "server")
        assert world.run(main()) == [b"A\n", b"BC\n", b""]
        with pytest.raises(ConnectionRefusedError):
            world.run(asyncio.open_connection("server", 8))


def test_a_slow_reader_holds_back_its_writer() -> None:
    async def main(world: World) -> float:
        _, writer = await asyncio.open_connection("server", 7)
        before = world.now
        writer.write(bytes(1_000_000) + b"\n")
        await writer.drain()
        writer.close()
        return world.now - before

    async def slow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(60)
        while await reader.read(100_000):
            pass
        writer.close()

    async def serve() -> None:
        await (await asyncio.start_server(slow, port=7)).serve_forever()

    with simulated(nodes=0) as world:
        world.start(serve(), "server")
        assert world.run(main(world)) > 59


@pytest.mark.parametrize("waits_s", [0, 5])
def test_a_reader_that_has_paused_gets_all_data_before_their_end(waits_s: int) -> None:
    """`StreamReader` pauses above 128 KiB, and resumes just before it begins to wait."""

    def send(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        writer.write(bytes(1_000_000))
        if waits_s:
            writer.close()

    writers: list[asyncio.StreamWriter] = []

    async def main() -> None:
        await asyncio.start_server(send, port=7)
        reader, client_writer = await asyncio.open_connection("localhost", 7)
        await asyncio.sleep(waits_s)
        assert await reader.readexactly(1_000_000) == bytes(1_000_000)
        if waits_s:
            assert await reader.read() == b""
        for writer in (client_writer, *writers):
            writer.close()

    with simulated(nodes=0) as world:
        world.run(main())


def test_a_killed_program_resets_its_streams() -> None:
    async def main(server: Program) -> bytes:
        reader, _ = await asyncio.open_connection("server", 7)
        asyncio.get_running_loop().call_later(5, server.kill)
        return await reader.read()

    with simulated(nodes=0) as world:
        server = world.start(_serve(), "server")
        with pytest.raises(ConnectionResetError):
            world.run(main(server))


# A real engine


async def _write_and_read(world: World) -> int:
    """Check that every message acknowledged under faults can be read after they have ended."""
    stored = set()
    async with StreamingEngine.connect(world.bootstrap) as engine:
        await engine.create_topic("orders")
        for number in range(60):
            try:
                await engine.publish("orders", Message(payload=number), timeout=10)
            except Refused, OutcomeUnknown:
                continue
            stored.add(number)
            await asyncio.sleep(0.1)
        world.heal()
        seen = [message.payload for message in await engine.history("orders", 100)]
    assert stored <= set(seen)
    assert len(seen) == len(set(seen))
    return len(stored)


FAULTS = {"kill": 1, "power": 1, "cut_leader": 1, "reset": 1}


@pytest.mark.parametrize("seed", range(5))
def test_a_real_engine_keeps_its_promises_under_faults(seed: int) -> None:
    with simulated(seed, faults=FAULTS) as world:
        assert world.run(_write_and_read(world)) > 50
        assert any(node.ends for node in world.nodes)


def test_an_unknown_fault_is_refused() -> None:
    with pytest.raises(Misuse, match=r"earthquake.*there are kill, power"):
        World(faults={"earthquake": 1})


def test_a_seed_gives_the_same_run_in_every_process() -> None:
    code = (
        "from aegis_cluster.testing import simulated\n"
        "from tests.testing.test_world import FAULTS, _write_and_read\n"
        "with simulated(3, faults=FAULTS) as world:\n"
        "    world.run(_write_and_read(world))\n"
        "print(world.trace)"
    )
    traces = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={"PYTHONHASHSEED": number, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            check=True,
        ).stdout
        for number in ("0", "1")
    }
    assert len(traces) == 1


def test_garbage_collection_does_not_change_a_run() -> None:
    """The garbage collector closes unused generators, which runs their code."""

    async def numbers() -> AsyncGenerator[int]:
        try:
            yield 1
        finally:
            await asyncio.sleep(0.001)

    async def main() -> None:
        for _ in range(200):
            cycle: list[Any] = [numbers()]
            cycle.append(cycle)
            await anext(cycle[0])
            await asyncio.sleep(0.01)

    def trace(threshold: int) -> str:
        before = gc.get_threshold()
        gc.set_threshold(threshold)
        try:
            with simulated(nodes=0) as world:
                world.run(main())
                return world.trace
        finally:
            gc.set_threshold(*before)

    assert trace(100) == trace(100_000)


# Releases


@pytest.mark.parametrize("options", [{}, {"finalized": versions.FLOOR}])
def test_a_cluster_is_finalized_unless_an_older_release_is_asked_for(options) -> None:
    with simulated(1, **options) as world:
        world.run(asyncio.sleep(5))
        found = {shard.table.release for node in world.nodes for shard in node.running()}
    assert found == {options.get("finalized", versions.NEWEST)}
