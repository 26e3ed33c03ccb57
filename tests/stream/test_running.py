"""Processors on a simulated cluster: they start, share tasks, restart and stop at errors."""

from __future__ import annotations

import asyncio
import shutil
import threading
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.client.publish.transaction import Transaction
from aegis_cluster.client.read.subscriber import Subscriber
from aegis_cluster.errors import (
    ConfigError,
    MemberFenced,
    Misuse,
    OutcomeUnknown,
    RequestTimeout,
    StorageFailed,
    TopicNotFound,
)
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream import (
    Count,
    ProcessingFailed,
    StreamProcessor,
    TopologyChanged,
    reset_application,
)
from aegis_cluster.stream.runtime import active_tasks, commits, state_files
from aegis_cluster.stream.runtime.state_files import StateFiles
from aegis_cluster.stream.stores.changelog import record_key, restore
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from aegis_cluster.stream.stores.state import key_bytes, prefix_of
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.values import pack
from tests.places import place_for
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from aegis_cluster.stream.running import Running
    from tests.places import Place, Run

pytestmark = pytest.mark.slow
MINUTE = timedelta(minutes=1)
SOON = timedelta(seconds=1)


also_embedded = pytest.mark.parametrize("place", ["simulated", "embedded"], indirect=True)
"""For a sample, in which real threads use the files of state."""


@pytest.fixture
def place(request: pytest.FixtureRequest) -> Iterator[Place]:
    yield from place_for(request, "simulated")


@pytest.fixture
def run(place: Place) -> Run:
    return place.run_with_engine


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WAIT_MAX_S):
        while not condition():  # noqa: ASYNC110 - conditions of code that knows no event
            await asyncio.sleep(0.01)


async def read(engine: StreamingEngine, topic: str, count: int) -> list[Any]:
    """Return the first messages of a topic."""
    found: list[Any] = []
    config = SubscribeConfig(start=Offset.EARLIEST)
    async with asyncio.timeout(WAIT_MAX_S), engine.subscribe(topic, config) as subscriber:
        while len(found) < count:
            found += await subscriber.poll(timeout=1)
    return found


async def fill(engine: StreamingEngine, topic: str, count: int, partitions: int = 1) -> None:
    """Publish one record for each second, with 7 keys in turn."""
    await engine.create_topic(topic, TopicConfig(partitions=partitions))
    await engine.publish_many(
        topic,
        [
            Message(f"k{number % 7}", {"n": number, "t": number}, timestamp=from_ms(number * 1000))
            for number in range(count)
        ],
    )


def counts_of(messages: list[Any]) -> dict[tuple[Any, str], int]:
    """Return the results by key and window, and fail if one was sent twice."""
    found: dict[tuple[Any, str], int] = {}
    for message in messages:
        place = message.key, str(message.headers["window-start"])
        assert place not in found, "a window sent its result more than once"
        found[place] = message.payload
    return found


def plain_counts(count: int) -> dict[tuple[Any, str], int]:
    found: dict[tuple[Any, str], int] = {}
    for number in range(count):
        start = from_ms(number // 60 * 60_000).isoformat()
        place = f"k{number % 7}", start
        found[place] = found.get(place, 0) + 1
    return found


@also_embedded
def test_the_example_in_the_guide_works(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("raw-events")
        await engine.create_topic("purchase-metrics")
        processor = StreamProcessor(
            engine, application_id="purchase-metrics", state_dir=tmp_path / "state"
        )
        running = await (
            processor.source("raw-events")
            .filter(lambda e: e["type"] == "purchase")
            .map(
                lambda e: {
                    "customer": e["customer_id"],
                    "amount": e["total"],
                    "timestamp": e["created_at"],
                }
            )
            .window(timedelta(minutes=5), grace=0)
            .aggregate(
                lambda window: {
                    "total_purchases": len(window),
                    "total_amount": sum(e["amount"] for e in window),
                }
            )
            .sink("purchase-metrics")
            .start()
        )
        rows = [("purchase", 10, 0), ("visit", 0, 1), ("purchase", 5, 299), ("purchase", 1, 300)]
        for kind, total, time in rows:
            event = {"type": kind, "customer_id": "anna", "total": total, "created_at": time}
            await engine.publish(
                "raw-events", Message("anna", event, timestamp=from_ms(time * 1000))
            )
        (result,) = await read(engine, "purchase-metrics", 1)
        assert result.payload == {"total_purchases": 2, "total_amount": 15}
        assert result.key == "anna"
        await running.stop()

    run(work)


def counting(engine: StreamingEngine, state_dir: Path) -> StreamProcessor:
    processor = StreamProcessor(engine, "app", state_dir=state_dir, idle_timeout=SOON)
    counted = processor.source("in").key_by(lambda v: f"k{v['n'] % 7}")
    return counted.window(MINUTE, grace=MINUTE).aggregate(Count()).sink("out")


def test_a_worker_takes_over_the_tasks_of_one_that_leaves(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, "in", 300, partitions=2)
        await engine.create_topic("out")
        first = await counting(engine, tmp_path / "one").start()
        two = await counting(engine, tmp_path / "two").start()
        await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 2)
        assert not set(first.stats.tasks) & set(two.stats.tasks)
        await two.stop()
        await until(lambda: len(first.stats.tasks) == 4)
        await engine.publish_many(
            "in",
            [Message(f"k{n}", {"n": n}, timestamp=from_ms(n * 1000)) for n in range(300, 600)],
        )
        # The partitions end at different times, and the idle one follows the later one.
        wanted = {w: n for w, n in plain_counts(600).items() if w[1] < from_ms(480_000).isoformat()}
        assert counts_of(await read(engine, "out", len(wanted))) == wanted
        assert await first.query("k3")
        await first.stop()

    run(work)


@also_embedded
def test_every_worker_answers_for_all_state_and_copies_that_of_the_others(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))
        keys = [f"k{number}" for number in range(20)]
        await engine.publish_many("in", [1] * 20, keys=keys)

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(
                engine, "app", state_dir=tmp_path / worker, standby_replicas=1
            )
            counted = processor.source("in").aggregate(Count(), name="n")
            return await counted.sink(lambda _: None).start()

        async with await begun("one") as first:
            async with await begun("two") as two:
                await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 1)
                while len((await first.range())["n"]) < 20:  # noqa: ASYNC110 - it has no event for that
                    await asyncio.sleep(0.01)
                for worker in (first, two):
                    assert {key: await worker.query(key) for key in keys} == {
                        key: {"n": 1} for key in keys
                    }
                    found = await worker.range("k1", "k19")
                    assert found == {
                        "n": dict.fromkeys(sorted(k for k in keys if k <= "k19")[1:], 1)
                    }
                await until(lambda: first.standbys == two.stats.tasks)
                await until(lambda: two.standbys == first.stats.tasks)
            await until(lambda: len(first.stats.tasks) == 2)
            assert len((await first.range())["n"]) == 20

    run(work)


def test_an_idle_partition_follows_the_event_time_of_other_workers(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, "in", 60, partitions=2)
        await engine.create_topic("out")

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(
                engine, "app", state_dir=tmp_path / worker, idle_timeout=SOON
            )
            counted = processor.source("in").window(MINUTE, grace=0).aggregate(Count())
            return await counted.sink("out").start()

        async with await begun("one") as first, await begun("two") as two:
            await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 1)
            await engine.publish("in", Message("k0", {"n": 0}, timestamp=from_ms(10**6)))
            found = counts_of(await read(engine, "out", 7))
            assert found == plain_counts(60)

    run(work)


@pytest.mark.parametrize("keeps_files", [True, False])
@also_embedded
def test_a_restarted_processor_continues_where_it_stopped(
    run: Run, tmp_path: Path, keeps_files: bool
) -> None:
    state_dir = tmp_path / "state"

    async def work(engine: StreamingEngine) -> None:
        await fill(engine, "in", 90)
        await engine.create_topic("out")
        running = await counting(engine, state_dir).start()
        await until(lambda: running.stats.processed >= 180)
        await running.stop()
        if not keeps_files:
            shutil.rmtree(state_dir)
        running = await counting(engine, state_dir).start()
        await engine.publish("in", Message("k", {"n": 0}, timestamp=from_ms(10**7)))
        found = counts_of(await read(engine, "out", 14))
        assert found == plain_counts(90)
        await running.stop()

    run(work)


def test_an_idle_partition_follows_the_event_time_from_before_a_restart(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))
        await engine.create_topic("out")

        def begun(idle_timeout: timedelta) -> StreamProcessor:
            processor = StreamProcessor(
                engine, "app", state_dir=tmp_path / "state", idle_timeout=idle_timeout
            )
            counted = processor.source("in").key_by(lambda _: "k").window(MINUTE, grace=0)
            return counted.aggregate(Count()).sink("out")

        async with await begun(timedelta(hours=1)).start() as running:
            slow, fast = (
                next(k for k in "abcdef" if partition_for(k.encode(), 2) == n) for n in (0, 1)
            )
            for key, second in ((slow, 1), (slow, 2), (fast, 60)):
                await engine.publish("in", Message(key=key, timestamp=from_ms(second * 1000)))
            await until(lambda: str(running.stats.watermarks).count("repartition") == 2)
        async with await begun(SOON).start():
            assert [m.payload for m in await read(engine, "out", 1)] == [2]

    run(work)


def test_running_workers_keep_other_records_when_one_is_from_tomorrow(
    run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))
        await engine.create_topic("out")
        begin = now_ms() // 60_000 * 60_000 - 7_200_000
        wrong = Message("k", "wrong", timestamp=from_ms(now_ms() + 86_400_000))
        right = [Message("k", n, timestamp=from_ms(begin + n * 60_000)) for n in range(10)]
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state", idle_timeout=SOON)
        windowed = processor.source("in").key_by(lambda _: "k").window(MINUTE, grace=0)
        await engine.publish_many("in", [wrong, *right])
        async with await windowed.aggregate(list).sink("out").start() as running:
            found = [m.payload for m in await read(engine, "out", 9)]
            assert found == [[n] for n in range(9)]
            await engine.publish("in", Message("k", "late", timestamp=from_ms(begin)))
            await until(lambda: running.stats.late == 1)
            await until(lambda: "after they were stored: 1 at" in caplog.text)

    run(work)


@pytest.mark.parametrize("wrong_ms", [-86_400_000, 86_400_000])
def test_a_worker_with_a_wrong_clock_gives_the_same_results(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wrong_ms: int
) -> None:
    for module in (active_tasks, commits):
        monkeypatch.setattr(module, "now_ms", lambda: now_ms() + wrong_ms)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))
        await engine.create_topic("out")
        begin = now_ms() // 60_000 * 60_000 - 600_000
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state", idle_timeout=SOON)
        windowed = processor.source("in").key_by(lambda _: "k").window(MINUTE, grace=0)
        counted = windowed.aggregate(list).sink("out")
        for part in range(2):  # the processor restarts in between, and the other partition is idle
            async with await counted.start():
                for n in range(5 * part, 5 * part + 5):
                    await engine.publish(
                        "in", Message("k", n, timestamp=from_ms(begin + n * 60_000))
                    )
                found = await read(engine, "out", 5 * part + 4)
        assert [m.payload for m in found] == [[n] for n in range(9)]

    run(work)


def test_a_failed_record_stops_the_processor_and_is_read_again_after_a_restart(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, "in", 5)

        def new_processor(on_error: str) -> StreamProcessor:
            processor = StreamProcessor(
                engine, "app", state_dir=tmp_path / "state", on_error=on_error
            )
            divided = processor.source("in").map(lambda v: 6 // (v.pop("n") - 2))
            return divided.sink("out")

        with pytest.raises(TopicNotFound, match="writes to topic 'out', which does not"):
            await new_processor("stop").start()
        await engine.create_topic("out")
        for _ in range(2):
            running = await new_processor("stop").start()
            with pytest.raises(ProcessingFailed, match="offset 2 of in/0: ZeroDivision"):
                await running.wait()
            with pytest.raises(ProcessingFailed):
                await running.stop()
        async with await new_processor("dead_letter").start() as running:
            found = [m.payload for m in await read(engine, "out", 4)]
            assert found == [-3, -6, 6, 3]
            (dead,) = await read(engine, "app.dead", 1)
            assert dead.payload == {"n": 2, "t": 2}
            assert dead.headers["error"].startswith("ZeroDivisionError")
            assert running.stats.failed == 1

    run(work)


def test_a_processor_that_cannot_start_says_why(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        def new_processor(size: timedelta) -> StreamProcessor:
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
            return processor.source("in").window(size, grace=0).aggregate(len).sink(print)

        with pytest.raises(TopicNotFound, match="reads topic"):
            await new_processor(MINUTE).start()
        await fill(engine, "in", 3)
        running = await new_processor(MINUTE).start()
        await until(lambda: running.stats.processed == 3)
        await running.stop()
        with pytest.raises(TopologyChanged, match=r"another application_id"):
            await new_processor(2 * MINUTE).start()
        await engine.delete_topic("in")
        await engine.create_topic("in", partitions=2)
        with pytest.raises(ConfigError, match="had 1 partitions"):
            await new_processor(MINUTE).start()
        with pytest.raises(Misuse, match="no engine"):
            await StreamProcessor(None, "x").source("in").sink("out").start()

    run(work)


def test_topics_whose_state_would_share_a_changelog_are_refused(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        for topic in ("in", "app.in"):
            await engine.create_topic(topic, exist_ok=True)
            processor.source(topic).aggregate(Count()).sink(print)
        with pytest.raises(ConfigError, match="do not share"):
            await processor.start()

    run(work)


def test_a_paused_processor_reads_nothing_until_it_resumes(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, "in", 3)
        seen: list[int] = []
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        running: Running = (
            await processor.source("in").map(lambda v: v["n"]).sink(seen.append).start()
        )
        await until(lambda: seen == [0, 1, 2])
        await running.pause()
        await engine.publish("in", Message(payload={"n": 3}))
        await asyncio.sleep(0.3)
        assert seen == [0, 1, 2]
        running.resume()
        await until(lambda: seen == [0, 1, 2, 3])
        await running.stop()

    run(work)


def test_a_result_too_large_for_its_topic_is_skipped_or_stops_the_processor(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        await engine.create_topic("out", TopicConfig(max_message_size="1KB"))
        await engine.publish_many("in", [5, 5_000, 7])

        def app(on_error: str) -> StreamProcessor:
            state_dir = tmp_path / on_error
            processor = StreamProcessor(
                engine, f"{on_error}", on_error=on_error, state_dir=state_dir
            )
            return processor.source("in").map(lambda n: "x" * n).sink("out")

        async with await app("skip").start() as running:
            found = await read(engine, "out", 2)
            assert [len(message.payload) for message in found] == [5, 7]
            assert running.stats.failed == 1
        with pytest.raises(ProcessingFailed, match=r"offset 1 .* bytes is over the limit"):
            await (await app("stop").start()).wait()

    run(work)


def test_a_paused_processor_does_not_read_new_partitions(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))
        seen: list[int] = []

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / worker)
            return await processor.source("in").sink(seen.append).start()

        first, two = await begun("one"), await begun("two")
        await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 1)
        await first.pause()
        await two.stop()
        await until(lambda: len(first.stats.tasks) == 2)
        keys = [f"k{number}" for number in range(10)]
        await engine.publish_many("in", range(10), keys=keys)
        await asyncio.sleep(0.3)
        assert seen == []
        first.resume()
        await until(lambda: sorted(seen) == list(range(10)))
        await first.stop()

    run(work)


def test_a_refused_commit_during_a_pause_loses_and_repeats_nothing(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_offsets = Transaction.send_offsets

    async def refused(*_: Any, **__: Any) -> None:
        monkeypatch.setattr(Transaction, "send_offsets", send_offsets)
        raise MemberFenced("Another member has it.")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))
        await engine.create_topic("out")

        async def begun(worker: str, interval: timedelta = SOON) -> Running:
            processor = StreamProcessor(
                engine,
                "app",
                state_dir=tmp_path / worker,
                commit_interval=interval,
            )
            return await processor.source("in").sink("out").start()

        running = await begun("one", timedelta(hours=1))
        await engine.publish("in", Message(payload=0))
        await until(lambda: running.stats.commits == 1)
        keys = [f"k{number}" for number in range(8)]
        await engine.publish_many("in", range(1, 9), keys=keys)
        await until(lambda: running.stats.processed == 9)
        monkeypatch.setattr(Transaction, "send_offsets", refused)
        await running.pause()
        other = await begun("two")
        await until(lambda: len(other.stats.tasks) == len(running.stats.tasks) == 1)
        await other.stop()
        await running.stop()
        running = await begun("one")
        await until(lambda: len(running.stats.tasks) == 2)
        await engine.publish("in", Message(payload=9))
        found = [message.payload for message in await read(engine, "out", 10)]
        assert sorted(found) == list(range(10))
        await running.stop()

    run(work)


def test_dead_letters_that_are_too_large_are_sent_without_their_payload(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(max_message_size="2MB"))
        await engine.publish_many("in", ["x" * 1_500_000, "y"])
        processor = StreamProcessor(
            engine, "app", state_dir=tmp_path / "state", on_error="dead_letter"
        )
        failing = processor.source("in").map(lambda value: value / 2)
        async with await failing.sink(print).start():
            large, small = await read(engine, "app.dead", 2)
        assert large.payload is None
        assert "1048576 bytes" in large.headers["left-out"]
        assert small.payload == "y"

    run(work)


def test_the_largest_records_of_a_source_can_change_their_key_and_be_stored(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(max_message_size="8MB"))
        largest = "x" * (8 * 2**20 - 6)
        await engine.publish_many("in", [largest, largest[:-1_000], "y"])
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state", on_error="skip")
        seen: list[int] = []
        table = processor.source("in").key_by(lambda value: value[0]).to_table()
        async with await table.changes.map(len).sink(seen.append).start() as running:
            await until(lambda: len(seen) == 2)
            assert seen == [len(largest) - 1_000, 1]
            assert running.stats.failed == 1

    run(work)


async def write_state(engine: StreamingEngine, topic: str, key: bytes, value: bytes) -> None:
    await engine.publish(topic, Message(record_key(key).decode(), value))


def test_state_that_another_worker_wrote_meanwhile_is_read_again(run: Run, tmp_path: Path) -> None:
    """A worker may sleep until another one has taken its partitions, and then stop."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        seen: list[int] = []

        async def counted(expected: int) -> None:
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
            counts = processor.source("in").aggregate(Count())
            async with await counts.sink(seen.append).start() as running:
                await engine.publish("in", Message("k", None))
                await until(lambda: running.stats.commits == 1)
                assert seen[-1] == expected
                state = prefix_of(1, b"a") + key_bytes("k")
                await write_state(engine, "app.in.changelog", state, pack([41]))

        await counted(1)
        await counted(42)

    run(work)


def test_a_local_copy_that_may_have_missed_deletions_is_rebuilt(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("log", TopicConfig(cleanup="compact", tombstone_retention="1h"))
        await write_state(engine, "log", b"kept", b"1")
        store = SqliteStore(tmp_path / "state", "log")

        async def restored(known_ms: int) -> list[bytes]:
            store.load({b"deleted and forgotten": b""}, 1, known_ms, store.fingerprint)
            place = TopicPartition("log", 0)
            await restore(engine.cluster, place, store, lambda _: None, WAIT_MAX_S)
            return [key for key, _ in store.scan(b"", b"\xff")]

        assert await restored(now_ms() - 3_600_000) == [b"kept"]
        assert await restored(now_ms() - 60_000) == [b"deleted and forgotten", b"kept"]
        assert await restored(now_ms() - 3_600_000) == [b"kept"], "also if its checkpoint fits"
        store.close()

    run(work)


@pytest.mark.parametrize("place", ["embedded"], indirect=True)
def test_a_cancelled_restore_releases_its_file_first(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, may_end, ended = threading.Event(), threading.Event(), threading.Event()

    def slowly(*_: Any) -> None:
        begun.set()
        may_end.wait(WAIT_MAX_S)
        ended.set()

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("log", TopicConfig(cleanup="compact"))
        await write_state(engine, "log", b"key", b"1")
        store = SqliteStore(tmp_path / "state", "log")
        monkeypatch.setattr(store, "load", slowly)
        place = TopicPartition("log", 0)
        restoring = asyncio.create_task(
            restore(engine.cluster, place, store, lambda _: None, WAIT_MAX_S)
        )
        await until(begun.is_set)
        restoring.cancel()
        asyncio.get_running_loop().call_later(0.1, may_end.set)
        with pytest.raises(asyncio.CancelledError):
            await restoring
        assert ended.is_set()
        store.close()

    run(work)


def test_added_partitions_do_not_hold_event_time_back(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        await engine.create_topic("out")
        running = await counting(engine, tmp_path / "state").start()
        await engine.alter_topic("in", partitions=2)
        await until(lambda: len(running.stats.tasks) == 3)
        rows = [Message(f"k{n}", {"n": 0}, timestamp=from_ms(n)) for n in range(10)]
        await engine.publish_many("in", rows)
        await until(lambda: "in/1" in running.stats.watermarks)
        await engine.publish("in", Message("k1", {"n": 0}, timestamp=from_ms(10**6)))
        assert [m.payload for m in await read(engine, "out", 1)] == [10]
        await running.stop()

    run(work)


def test_a_worker_without_tasks_can_query_large_state(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        rows = {f"k{number}": "x" * 600_000 for number in range(4)}
        await engine.publish_many("in", rows.values(), rows.keys())

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / worker)
            return await processor.table("in", name="t").sink(lambda _: None).start()

        async with await begun("one") as first, await begun("two") as two:
            await until(lambda: first.stats.processed == 4)
            assert not two.stats.tasks
            assert await two.query("k0", timeout=WAIT_MAX_S) == {"t": rows["k0"]}
            assert await two.range(timeout=WAIT_MAX_S) == {"t": rows}

    run(work)


def test_a_failed_query_does_not_prevent_later_answers(run: Run, tmp_path: Path) -> None:
    """A window's function may fail on the values so far."""

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=2))

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / worker)
            source = processor.source("in")
            source.window(MINUTE, grace=0).aggregate(lambda window: 1 // 0)
            source.aggregate({"n": Count()}, name="n").sink(lambda _: None)
            return await processor.start()

        async with await begun("one") as first, await begun("two") as two:
            await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 1)
            await engine.publish("in", Message(key="k", timestamp=from_ms(0)))
            keys = ["k"]
            while not (first.stats.processed and two.stats.processed):
                keys.append(f"k{len(keys)}")
                await engine.publish("in", Message(key=keys[-1], timestamp=from_ms(0)))
            for worker in (first, two):
                with pytest.raises((ZeroDivisionError, RequestTimeout)):
                    await worker.query("k", timeout=1)
            for worker in (first, two):
                assert "k" in (await worker.range())["n"]

    run(work)


def test_a_cancelled_start_leaves_no_worker_running(run: Run, tmp_path: Path) -> None:
    def at_work() -> bool:
        return any("Worker._run" in repr(task.get_coro()) for task in asyncio.all_tasks())

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        starting = asyncio.create_task(processor.source("in").sink(print).start())
        await until(at_work)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
        assert not at_work()

    run(work)


def test_a_partition_without_a_leader_does_not_stop_the_others(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = asyncio.Event()

    async def lag(_: Subscriber, *, timeout: float = 600.0) -> dict[TopicPartition, int]:
        asked.set()
        await asyncio.sleep(timeout)
        raise RequestTimeout("Partition 1 has no leader that answers.")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        seen: list[int] = []
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state", idle_timeout=SOON)
        async with await processor.source("in").sink(seen.append).start():
            monkeypatch.setattr(Subscriber, "lag", lag)
            await asked.wait()
            await engine.publish("in", Message(payload=1))
            await until(lambda: seen == [1])

    run(work)


def test_a_recreated_topic_is_processed_from_its_beginning(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        for begin in (0, 3):
            await engine.create_topic("in")
            await engine.publish_many("in", [1, 1, 1], keys=["k"] * 3)
            seen: list[int] = []
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
            counts = processor.source("in").aggregate(Count())
            if begin:
                await reset_application(engine, "app", keep_state=True)
            async with await counts.sink(seen.append).start():
                await until(lambda: len(seen) == 3)  # noqa: B023 - called here only
            assert seen == [begin + 1, begin + 2, begin + 3]
            await engine.delete_topic("in")

    run(work)


@also_embedded
def test_a_worker_stops_copying_a_task_that_it_takes_over(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restored, failures = StateFiles._restored, list[StorageFailed]()

    async def noted(files: StateFiles, place: TopicPartition) -> SqliteStore:
        try:
            return await restored(files, place)
        except StorageFailed as error:
            failures.append(error)
            raise

    async def everything(files: StateFiles, *_: object) -> list[TopicPartition]:
        return files.layout.stateful_tasks  # as if the worker did not know the owners yet

    monkeypatch.setattr(StateFiles, "_restored", noted)
    monkeypatch.setattr(StateFiles, "_to_copy", everything)
    monkeypatch.setattr(state_files, "COPY_S", 0.0)

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in", TopicConfig(partitions=8))

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(
                engine, "app", state_dir=tmp_path / worker, standby_replicas=1
            )
            return await processor.table("in").sink(print).start()

        async with await begun("one") as first:
            async with await begun("two") as two:
                await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 4)
            await until(lambda: len(first.stats.tasks) == 8)
        assert not failures

    run(work)


@also_embedded
def test_a_damaged_local_copy_is_rebuilt(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        rows = {f"k{number:04}": "x" * 100 for number in range(2_000)}

        async def begun() -> Running:
            processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
            return await processor.table("in", name="t").sink(lambda _: None).start()

        async with await begun() as running:
            await engine.publish_many("in", rows.values(), rows.keys())
            await until(lambda: running.stats.processed == len(rows))
        (path,) = (tmp_path / "state").rglob("*.sqlite")
        with path.open("r+b") as file:
            file.seek(3 * 4096)
            file.write(b"\xff" * (path.stat().st_size - 4 * 4096))
        async with asyncio.timeout(WAIT_MAX_S), await begun() as running:
            assert await running.range() == {"t": rows}

    run(work)


def test_foreign_messages_in_internal_topics_do_not_stop_a_processor(
    run: Run, tmp_path: Path
) -> None:
    async def work(engine: StreamingEngine) -> None:
        await fill(engine, "in", 60, partitions=2)
        await engine.create_topic("out")

        async def begun(worker: str) -> Running:
            processor = StreamProcessor(
                engine, "app", state_dir=tmp_path / worker, idle_timeout=SOON
            )
            counted = processor.source("in").window(MINUTE, grace=0).aggregate(Count(), name="n")
            return await counted.sink("out").start()

        async with await begun("one") as first, await begun("two") as two:
            await until(lambda: len(first.stats.tasks) == len(two.stats.tasks) == 1)
            for worker in (first, two):
                assert await worker.query("k0")
            for topic in ("questions", "progress"):
                await engine.publish(f"app.{topic}", Message(payload=pack([1])))
            for worker in (first, two):
                assert await worker.query("k0")
            await engine.publish("in", Message("k0", {"n": 0}, timestamp=from_ms(10**6)))
            found = counts_of(await read(engine, "out", 7))
            assert found == plain_counts(60)

    run(work)


def test_a_stopped_or_failed_processor_refuses_queries(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        counted = processor.source("in").map(lambda value: 1 // value).aggregate(Count())
        running = await counted.sink(print).start()
        await running.stop()
        with pytest.raises(Misuse, match="has stopped"):
            await running.query("k", timeout=1)
        running = await processor.start()
        await engine.publish("in", Message("k", 0))
        with pytest.raises(ProcessingFailed):
            await running.wait()
        with pytest.raises(ProcessingFailed):
            await running.range(timeout=1)

    run(work)


def test_added_partitions_follow_the_event_time_of_other_workers(run: Run, tmp_path: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        await engine.create_topic("out")
        workers = [await counting(engine, tmp_path / n).start() for n in "ab"]
        await engine.alter_topic("in", partitions=4)
        await until(lambda: sum(len(worker.stats.tasks) for worker in workers) == 5)
        await until(
            lambda: all(any(t.startswith("in/") for t in worker.stats.tasks) for worker in workers)
        )
        rows = [Message(f"k{n}", {"n": 0}, timestamp=from_ms(n)) for n in range(20)]
        await engine.publish_many("in", rows)
        known = {f"in/{number}" for number in range(4)}
        await until(lambda: known <= {t for worker in workers for t in worker.stats.watermarks})
        await engine.publish("in", Message("k1", {"n": 0}, timestamp=from_ms(10**6)))
        assert [m.payload for m in await read(engine, "out", 1)] == [20]
        for worker in workers:
            await worker.stop()

    run(work)


@pytest.mark.parametrize("waits", ["__aenter__", "poll_batch"])
def test_a_processor_can_stop_while_its_group_coordinator_does_not_answer(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waits: str
) -> None:
    asked = asyncio.Event()

    async def unanswered(*_: Any) -> None:
        asked.set()
        await asyncio.Event().wait()

    async def lost(*_: Any) -> None:
        monkeypatch.setattr(Subscriber, waits, unanswered)
        raise OutcomeUnknown("Nobody answers.")

    async def work(engine: StreamingEngine) -> None:
        await engine.create_topic("in")
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        running = await processor.source("in").sink(print).start()
        monkeypatch.setattr(Subscriber, "poll_batch", lost)
        await asked.wait()
        async with asyncio.timeout(100):
            await running.stop()

    run(work)


def test_a_commit_that_exceeds_its_time_limit_gets_more_time(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_offsets = Transaction.send_offsets

    async def slowly(transaction: Transaction, *given: Any, **more: Any) -> None:
        await asyncio.sleep(1.5)
        await send_offsets(transaction, *given, **more)

    monkeypatch.setattr(Transaction, "send_offsets", slowly)
    monkeypatch.setattr(commits, "TRANSACTION_S", 1)

    async def work(engine: StreamingEngine) -> None:
        for topic in ("in", "out"):
            await engine.create_topic(f"{topic}")
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        async with await processor.source("in").sink("out").start():
            await engine.publish("in", Message(payload=1))
            assert [m.payload for m in await read(engine, "out", 1)] == [1]

    run(work)


@pytest.mark.parametrize(("apart_s", "wanted_s"), [(0, 8), (20, 2)])
def test_only_overruns_close_together_add_up_to_a_long_time_limit(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, apart_s: int, wanted_s: int
) -> None:
    """Readers wait for this time if the worker dies within a transaction."""
    send_offsets = Transaction.send_offsets
    outages = []

    async def unanswered(transaction: Transaction, *given: Any, **more: Any) -> None:
        if outages:
            await asyncio.sleep(outages.pop())
            raise RequestTimeout("The coordinator did not answer.")
        await send_offsets(transaction, *given, **more)

    monkeypatch.setattr(Transaction, "send_offsets", unanswered)
    monkeypatch.setattr(commits, "TRANSACTION_S", 1)
    monkeypatch.setattr(commits, "LONGER_FOR_S", 15)

    async def work(engine: StreamingEngine) -> None:
        for topic in ("in", "out"):
            await engine.create_topic(topic, partitions=1)
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        async with await processor.source("in").sink("out").start():
            for number in range(1, 7):
                if number % 2:
                    await asyncio.sleep(apart_s)
                else:
                    outages.append(5)
                await engine.publish("in", number)
                await read(engine, "out", number)
            found = await engine.list_transactions()
            (transactional_id,) = (
                transaction.transactional_id
                for transaction in found
                if transaction.transactional_id.startswith("app-")
            )
            assert (await engine.describe_transaction(transactional_id)).timeout_seconds == wanted_s

    run(work)


def test_slow_commits_include_several_records_each(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Records that arrive one at a time accumulate when a commit takes longer than the interval."""
    send_offsets, count = Transaction.send_offsets, 40

    async def slowly(transaction: Transaction, *given: Any, **more: Any) -> None:
        await asyncio.sleep(0.3)
        await send_offsets(transaction, *given, **more)

    monkeypatch.setattr(Transaction, "send_offsets", slowly)

    async def work(engine: StreamingEngine) -> None:
        for topic in ("in", "out"):
            await engine.create_topic(f"{topic}")
        for number in range(count):
            await engine.publish("in", Message(payload=number))
        processor = StreamProcessor(engine, "app", state_dir=tmp_path / "state")
        async with await processor.source("in").sink("out").start() as running:
            found = [message.payload for message in await read(engine, "out", count)]
            assert found == list(range(count))
            assert running.stats.commits < count // 2

    run(work)
