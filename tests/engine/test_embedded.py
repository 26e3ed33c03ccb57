"""An embedded engine owns a directory and a thread, and releases them however it ends."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import os
import signal
import subprocess
import sys
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from freezegun import freeze_time

from aegis_cluster import Message, Offset, StreamingEngine, TopicConfig, sync
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.session import Session
from aegis_cluster.config import NodeAddress
from aegis_cluster.errors import (
    ConfigError,
    InvariantBroken,
    Misuse,
    NotReady,
    OutcomeUnknown,
    Refused,
    StorageFailed,
)
from aegis_cluster.node import in_process
from aegis_cluster.node.directory.format_plan import format_nodes
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node_config import NodeConfig
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.shard.rounds import GroupCommitter
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from aegis_cluster.ids import LogIndex

ROOT = Path(__file__).parents[2]
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def run(work: Callable[[], Coroutine[Any, Any, Any]], seconds: float = WAIT_MAX_S) -> Any:
    async def timed() -> Any:
        async with asyncio.timeout(seconds):
            return await work()

    return asyncio.run(timed())


def opened(path: Path) -> StreamingEngine:
    return StreamingEngine.open(path, request_timeout=WAIT_MAX_S)


def test_stored_messages_are_there_after_the_next_start(tmp_path: Path) -> None:
    async def write() -> None:
        async with opened(tmp_path / "a" / "data") as engine:
            await engine.create_topic("t", TopicConfig(partitions=2))
            await engine.publish_many("t", range(100))

    async def read() -> None:
        async with opened(tmp_path / "a" / "data") as engine:
            assert await engine.list_topics() == ["t"]
            assert sorted(m.payload for m in await engine.history("t", 200)) == list(range(100))
            await engine.publish("t", Message(payload=100))

    run(write)
    run(read)


def test_a_start_may_take_as_long_as_the_logs_need(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading many small messages may take longer than `CATCH_UP_MS`."""
    now_ms = 0
    apply_to = Partition._apply_to

    def slowly(partition: Partition, commit_index: LogIndex) -> None:
        nonlocal now_ms
        if not partition.applied:
            now_ms += 2 * in_process.CATCH_UP_MS
        apply_to(partition, commit_index)

    async def write_or_read(*, write: bool) -> None:
        async with opened(tmp_path) as engine:
            if write:
                await engine.create_topic("t")
                await engine.publish("t", Message(payload=1))
            assert [m.payload for m in await engine.history("t", 2)] == [1]

    run(lambda: write_or_read(write=True))
    monkeypatch.setattr(Partition, "_apply_to", slowly)
    monkeypatch.setattr(in_process, "monotonic_ms", lambda: now_ms)
    run(lambda: write_or_read(write=False))
    assert now_ms


def test_deleted_topics_do_not_affect_the_next_start(tmp_path: Path) -> None:
    async def work() -> None:
        async with opened(tmp_path) as engine:
            assert await engine.list_topics() == []
            for number in range(4):
                await engine.create_topic(f"t{number}", TopicConfig(partitions=3))
                await engine.publish(f"t{number}", Message(payload=number))
                await engine.delete_topic(f"t{number}")

    for _ in range(3):
        run(work)


def test_a_closed_engine_leaves_no_threads_and_no_open_files(tmp_path: Path) -> None:
    async def work() -> None:
        async with opened(tmp_path) as engine:
            await engine.create_topic("t", exist_ok=True)
            await engine.publish("t", Message(payload=1))

    threads = set(threading.enumerate())  # integrations share engines as long as the process lives
    run(work)
    gc.collect()
    files = len(os.listdir("/proc/self/fd"))
    for _ in range(3):
        run(work)
    gc.collect()  # segments are closed with the objects that hold them
    assert len(os.listdir("/proc/self/fd")) <= files
    left = set(threading.enumerate()) - threads
    assert [thread.name for thread in left if "aegis" in thread.name] == []


def test_a_second_process_cannot_use_a_data_directory(tmp_path: Path) -> None:
    async def work() -> None:
        async with opened(tmp_path) as engine:
            with pytest.raises(NotReady, match="in use by another engine of this process"):
                await opened(tmp_path).__aenter__()
            program = f"import asyncio; from aegis_cluster import *; asyncio.run(\
                StreamingEngine.open({str(tmp_path)!r}).__aenter__())"
            other = await asyncio.create_subprocess_exec(
                sys.executable, "-c", program, env=ENVIRONMENT, stderr=subprocess.PIPE
            )
            _, said = await other.communicate()
            assert b"in use by process %d (`" % os.getpid() in said
            await engine.create_topic("t")  # the first engine still works

    run(work)


def test_a_path_below_a_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("not a directory")
    with pytest.raises(ConfigError, match="cannot be used"):
        run(opened(file / "data").__aenter__)


def test_a_directory_with_other_files_is_refused_and_kept(tmp_path: Path) -> None:
    (tmp_path / "holiday.jpg").write_bytes(b"...")
    with pytest.raises(Exception, match=r"holiday\.jpg"):
        run(opened(tmp_path).__aenter__)
    assert (tmp_path / "holiday.jpg").exists()


def test_the_directory_of_one_node_of_a_cluster_is_refused(tmp_path: Path) -> None:
    peers = tuple(NodeAddress("127.0.0.1", 7000 + 100 * n) for n in (1, 2, 3))
    configs = [
        NodeConfig(f"node-{n}", peers[n - 1].base_port, tmp_path / f"{n}", peers) for n in (1, 2, 3)
    ]
    format_nodes(RealDisk(), configs, str(tmp_path / "plan"))
    with pytest.raises(ConfigError, match="cluster of several nodes"):
        run(opened(tmp_path / "2").__aenter__)


def test_an_engine_can_be_started_and_closed_without_a_block(tmp_path: Path) -> None:
    """Some frameworks call one function at the start and another one at the end."""

    async def main() -> list[Any]:
        engine = await opened(tmp_path).start()
        await engine.create_topic("t", exist_ok=True)
        await engine.publish("t", 1)
        stored = [message.payload for message in await engine.history("t", 10)]
        await engine.close()
        return stored

    assert run(main) == [1]
    assert run(main) == [1, 1]


def test_an_engine_opens_once_at_its_first_calls(tmp_path: Path) -> None:
    async def main() -> list[int]:
        engine = opened(tmp_path)
        assert os.listdir(tmp_path) == []
        await asyncio.gather(engine.create_topic("a"), engine.create_topic("b"))
        async with engine:
            await engine.publish("a", 1)
        with pytest.raises(Misuse, match="not open"):
            await engine.list_topics()
        return [message.payload for message in await opened(tmp_path).history("a", 9)]

    assert run(main) == [1]


@pytest.mark.parametrize(
    "step", [(in_process.InProcessNode, "start"), (Session, "open")], ids=["node", "client"]
)
def test_a_cancelled_start_releases_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: tuple[type, str]
) -> None:
    """It is cancelled when the start of its node, or of its client, has just begun."""
    begin = getattr(*step)

    async def work() -> None:
        def cancelled_meanwhile(*given: Any) -> Any:
            monkeypatch.undo()
            task.get_loop().call_soon_threadsafe(task.cancel)
            return begin(*given)

        monkeypatch.setattr(*step, cancelled_meanwhile)
        task = asyncio.create_task(opened(tmp_path).__aenter__())
        with pytest.raises(asyncio.CancelledError):
            await task
        async with opened(tmp_path) as engine:
            await engine.create_topic("t")

    run(work)


@pytest.mark.parametrize("first", ["producer", "subscribe", "queue", "lease"])
def test_each_kind_of_use_opens_the_engine(tmp_path: Path, first: str) -> None:
    async def main() -> None:
        async with opened(tmp_path) as engine:
            await engine.create_topic("t")
        engine = opened(tmp_path)
        uses = {
            "producer": engine.producer,
            "subscribe": lambda: engine.subscribe("t"),
            "queue": lambda: engine.persistent_subscription("t", "q"),
            "lease": lambda: engine.lease("l"),
        }
        async with uses[first]():
            pass
        assert await engine.healthy("t")

    run(main)


def test_a_first_call_that_cannot_open_the_engine_can_be_repeated(tmp_path: Path) -> None:
    async def main() -> None:
        second = opened(tmp_path)
        async with opened(tmp_path):
            with pytest.raises(NotReady):
                await second.create_topic("t")
        await second.create_topic("t")
        assert await second.healthy("t")

    run(main)


def test_two_engines_in_two_directories_are_independent(tmp_path: Path) -> None:
    async def work() -> None:
        async with opened(tmp_path / "a") as first, opened(tmp_path / "b") as second:
            await first.create_topic("t")
            await second.create_topic("t")
            await first.publish("t", Message(payload="first"))
            await second.publish("t", Message(payload="second"))
            assert [m.payload for m in await first.history("t", 9)] == ["first"]
            assert [m.payload for m in await second.history("t", 9)] == ["second"]

    run(work)


def test_a_client_imports_no_code_of_the_broker() -> None:
    program = """
import sys, aegis_cluster
aegis_cluster.StreamingEngine.connect("tcp://127.0.0.1:1")
rooms = {name.split(".")[1] for name in sys.modules if name.startswith("aegis_cluster.")}
sys.exit(", ".join(rooms & {"broker", "node", "raft", "storage", "cluster"}) or 0)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], env=ENVIRONMENT, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr


# ---- closing, and other event loops


def test_closing_the_engine_ends_its_subscribers_and_producers(tmp_path: Path) -> None:
    async def work() -> None:
        engine = opened(tmp_path)
        async with engine:
            await engine.create_topic("t")
            await engine.create_topic("u")
            await engine.publish("t", Message(payload=1))
            reading = [
                asyncio.create_task(anext(engine.subscribe(topics))) for topics in ("u", "u*")
            ]
            producer = engine.producer()
            await producer.send("t", Message(payload=2))
            await producer.flush()
            history = aiter(engine.history_after("t", EPOCH))
            assert (await anext(history)).payload == 1
            waiting = await engine.subscribe("t").__aenter__()
            polling = asyncio.create_task(waiting.poll(timeout=WAIT_MAX_S))
            await asyncio.sleep(0)  # lets the tasks start
        for task in reading:
            with pytest.raises(StopAsyncIteration):
                await task
        assert await polling == []
        with pytest.raises(Misuse):
            await producer.send("t", Message(payload=3))
        with pytest.raises(Misuse):
            await waiting.poll(timeout=WAIT_MAX_S)
        with contextlib.suppress(Misuse):
            async for _ in history:
                pass
        async with engine:  # and it can be opened again
            with pytest.raises(Misuse, match="open already"):
                await engine.__aenter__()
            assert len(await engine.history("t", 5)) == 2

    run(work)


def test_closing_the_engine_ends_a_subscriber_that_is_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The subscriber may still be asking for its first offset."""

    async def work() -> None:
        asking, closed = asyncio.Event(), asyncio.Event()

        async def slowly(*given: Any, **named: Any) -> Any:
            asking.set()
            await closed.wait()
            return await list_offsets(*given, **named)

        monkeypatch.setattr("aegis_cluster.client.read.latest.list_offsets", slowly)
        async with opened(tmp_path) as engine:
            await engine.create_topic("t")
            stepping = asyncio.create_task(anext(engine.subscribe("t")))
            await asking.wait()
            asking.clear()
            polling = asyncio.create_task(engine.subscribe("t").poll(timeout=WAIT_MAX_S))
            await asking.wait()
        closed.set()
        with pytest.raises(StopAsyncIteration):
            await stepping
        assert await polling == []

    run(work)


def test_an_engine_refuses_calls_from_another_event_loop(tmp_path: Path) -> None:
    async def work() -> None:
        async with opened(tmp_path) as engine:
            await engine.create_topic("t")
            async with engine.producer() as producer, engine.subscribe("t") as subscriber:
                message = Message(payload=1)
                calls: list[Callable[[], Coroutine[Any, Any, Any]]] = [
                    engine.list_topics,
                    engine.stats,
                    lambda: engine.publish("t", message),
                    lambda: engine.publish_many("t", [1]),
                    lambda: engine.create_topic("u"),
                    lambda: engine.alter_topic("t", retention="1d"),
                    lambda: producer.send("t", message),
                    lambda: subscriber.poll(timeout=1),
                    lambda: anext(subscriber),
                    subscriber.lag,
                    lambda: subscriber.seek(0, Offset.EARLIEST),
                    lambda: engine.subscribe("t").poll(timeout=1),
                ]

                def elsewhere() -> None:
                    for call in calls:
                        with pytest.raises(Misuse, match="another event loop"):
                            asyncio.run(call())

                await asyncio.to_thread(elsewhere)
                await engine.publish("t", message)  # it still works in its own loop
                assert len(await subscriber.poll(timeout=WAIT_MAX_S)) == 1

    run(work)


# ---- failures


@pytest.mark.parametrize(
    ("failure", "raised"),
    [
        (StorageFailed("the disk is gone"), StorageFailed),
        (InvariantBroken("two and two is five"), Refused),
    ],
)
def test_every_call_ends_when_the_shard_fails(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    failure: BaseException,
    raised: type[Exception],
) -> None:
    def fail(*_: object) -> None:
        raise failure

    async def work() -> None:
        async with opened(tmp_path) as engine:
            await engine.create_topic("t")
            await engine.publish("t", Message(payload=1))
            async with engine.subscribe("t") as subscriber:
                reading = asyncio.create_task(subscriber.poll(timeout=30))
                monkeypatch.setattr(GroupCommitter, "begin", fail)
                with pytest.raises((OutcomeUnknown, Refused, StorageFailed)):
                    await engine.publish("t", Message(payload=2), timeout=1)
                with pytest.raises((raised, OutcomeUnknown)):
                    await reading
            for call in (engine.list_topics, engine.stats, lambda: engine.offsets("t")):
                with pytest.raises(raised, match="has stopped"):
                    await call()
            with pytest.raises(raised, match="has stopped"):
                await engine.publish("t", Message(payload=3))
        monkeypatch.undo()
        async with opened(tmp_path) as engine:
            assert next(m.payload for m in await engine.history("t", 5)) == 1

    run(work)


WRITER = """
import asyncio, sys
from aegis_cluster import *
async def main():
    async with StreamingEngine.open(sys.argv[1]) as engine:
        await engine.create_topic("t")
        number = 0
        while True:
            await engine.publish("t", Message(payload=number))
            print(number, flush=True)
            number += 1
asyncio.run(main())
"""


def test_a_killed_process_loses_no_acknowledged_message(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", WRITER, str(tmp_path)],
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        text=True,
    ) as writer:
        assert writer.stdout is not None
        acknowledged = -1
        for line in writer.stdout:
            acknowledged = int(line)
            if acknowledged == 50:
                writer.kill()
    assert acknowledged >= 50

    async def read() -> list[Any]:
        async with opened(tmp_path) as engine:
            return [m.payload for m in await engine.history("t", 10_000)]

    found = run(read)
    assert found[: acknowledged + 1] == list(range(acknowledged + 1))
    assert found == list(range(len(found)))


# ---- the same directory in a node process


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_node_process_can_serve_the_directory_in_between(tmp_path: Path) -> None:
    data = tmp_path / "data"

    async def before() -> None:
        async with opened(data) as engine:
            await engine.create_topic("t", TopicConfig(partitions=2))
            await engine.publish_many("t", range(10))

    async def meanwhile() -> None:
        async with StreamingEngine.connect(f"tcp://127.0.0.1:{port + 1}") as engine:
            assert await engine.list_topics() == ["t"]
            assert sorted(m.payload for m in await engine.history("t", 99)) == list(range(10))
            await engine.publish_many("t", range(10, 20))
            await engine.create_topic("u")
            with pytest.raises(NotReady, match="in use"):
                await opened(data).__aenter__()

    async def after() -> None:
        async with opened(data) as engine:
            assert await engine.list_topics() == ["t", "u"]
            assert sorted(m.payload for m in await engine.history("t", 99)) == list(range(20))
            await engine.publish("u", Message(payload=1))

    run(before)
    port = free_base_port(nodes=1) + 100
    file = tmp_path / "node.toml"
    file.write_text(
        f'[node]\nname = "solo"\nbase_port = {port}\ndata = {json.dumps(str(data))}\n'
        f'peers = ["127.0.0.1:{port}"]\nshards = 2\n'
    )
    command = [sys.executable, "-m", "aegis_cluster.cli", "node", "run", "--config", str(file)]
    with subprocess.Popen(command, env=ENVIRONMENT, stderr=subprocess.PIPE) as node:
        try:
            run(meanwhile)
        finally:
            node.send_signal(signal.SIGTERM)
            _, said = node.communicate(timeout=WAIT_MAX_S)
    assert node.returncode == 0, said
    run(after)


def test_a_tilde_in_the_path_is_the_home_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A directory named `~` is dangerous to remove."""

    async def create_engine() -> None:
        async with opened(Path("~/events")):
            pass

    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    run(create_engine)
    assert (tmp_path / "home" / "events" / "identity").exists()
    assert list((tmp_path / "here").iterdir()) == []
    (tmp_path / "here" / "~" / "events").mkdir(parents=True)  # as release 0.1.0 made it
    run(create_engine)
    assert (tmp_path / "here" / "~" / "events" / "identity").exists()


@pytest.mark.slow
@pytest.mark.parametrize("day", ["1980-01-01", "2099-01-01"])
def test_a_blocking_engine_goes_on_while_a_test_freezes_the_clock(tmp_path: Path, day: str) -> None:
    with sync.StreamingEngine.open(tmp_path, durability="memory") as engine:
        engine.create_topic("before", partitions=1)
        with freeze_time(day):
            engine.create_topic("orders", partitions=1)
            with engine.producer(linger="5ms") as producer:
                producer.send("orders", 1).result()
        engine.publish("orders", 2)
        assert sorted(message.payload for message in engine.history("orders", 9)) == [1, 2]
