"""Windows equal a plain count in Python, for records out of order, in any batches and after
crashes."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aegis_cluster.client.message import Message, from_ms, to_ms
from aegis_cluster.client.read.subscriber import MessageBatch
from aegis_cluster.errors import AegisError
from aegis_cluster.stream import (
    PROCESSING_TIME,
    Count,
    Hopping,
    Session,
    Sliding,
    StreamProcessor,
    Sum,
    Topology,
    TopologyChanged,
    Tumbling,
)
from aegis_cluster.stream.runtime.repartition import packed_mark, packed_record
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores.state import MemoryStore
from aegis_cluster.testing import TopologyTestDriver

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

Row = tuple[str, int, int]
"""A row has a key, a second and a value."""

SIZE = 10


def second(number: int) -> timedelta:
    return timedelta(seconds=number)


def aligned(starts: Callable[[int], Iterable[int]], rows: list[Row]) -> dict[tuple[str, int], int]:
    found: dict[tuple[str, int], int] = defaultdict(int)
    for key, time, value in rows:
        for start in starts(time):
            found[key, start] += value
    return dict(found)


def slid(rows: list[Row]) -> dict[tuple[str, int], int]:
    return {
        (key, time): sum(v for k, t, v in rows if k == key and time - SIZE < t <= time)
        for key, time, _ in rows
    }


def sessions(rows: list[Row]) -> dict[tuple[str, int], int]:
    found: dict[tuple[str, int], int] = {}
    last: dict[str, tuple[int, int]] = {}
    for key, time, value in sorted(rows):
        start, before = last.get(key, (time, time))
        if time - before > SIZE:
            start = time
        last[key] = (start, time)
        found[key, start] = found.get((key, start), 0) + value
    return found


KINDS: dict[str, tuple[Any, Callable[[list[Row]], dict[tuple[str, int], int]]]] = {
    "tumbling": (Tumbling(second(SIZE)), lambda rows: aligned(lambda t: [t - t % SIZE], rows)),
    "hopping": (
        Hopping(second(SIZE), every=second(4)),
        lambda rows: aligned(lambda t: [s for s in range(-12, t + 1, 4) if s > t - SIZE], rows),
    ),
    "sliding": (Sliding(second(SIZE)), slid),
    "session": (Session(second(SIZE)), sessions),
}
AGGREGATES = {"function": sum, "incremental": Sum()}


def results(kind: Any, aggregate: Any, rows: list[Row], crashes: set[int], size: int) -> Any:
    """Return final results by key and window, through two partitions and a repartition topic."""
    grace = second(max((t for _, t, _ in rows), default=0))
    app = StreamProcessor(None, "app")
    stream = app.source("in", timestamp=lambda value: value["t"]).key_by("k")
    stream.map(lambda value: value["v"]).window(kind, grace=grace).aggregate(aggregate).sink("out")
    driver = TopologyTestDriver(app, partitions=2)
    for at in range(0, len(rows), size):
        messages = [Message(payload={"k": k, "t": t, "v": v}) for k, t, v in rows[at : at + size]]
        driver.pipe_many("in", messages, partition=at // size % 2)
        if at // size in crashes:
            driver.crash()
    driver.advance(10_000)
    found: dict[tuple[str, int], int] = {}
    for message in driver.read("out"):
        place = str(message.key), _name_of(kind, message)
        assert place not in found, "a window sent its result more than once"
        found[place] = message.payload
    assert not driver.late
    return found


def _name_of(kind: Any, message: Message) -> int:
    """Return a window's start in seconds, or the time of the last record of a sliding window."""
    if isinstance(kind, Sliding):
        end = datetime.fromisoformat(str(message.headers["window-end"]))
        return (to_ms(end) - 1) // 1000
    return to_ms(datetime.fromisoformat(str(message.headers["window-start"]))) // 1000


rows_of = st.lists(
    st.tuples(st.sampled_from("abc"), st.integers(0, 60), st.integers(0, 9)), max_size=25
)


@pytest.mark.slow
@pytest.mark.parametrize("aggregate", AGGREGATES)
@pytest.mark.parametrize("name", KINDS)
@settings(max_examples=25, deadline=None)
@given(rows=rows_of, crashes=st.sets(st.integers(0, 10), max_size=3), size=st.integers(1, 6))
def test_windows_equal_a_plain_count_for_any_interleaving(
    name: str, aggregate: str, rows: list[Row], crashes: set[int], size: int
) -> None:
    kind, plain = KINDS[name]
    found = results(kind, AGGREGATES[aggregate], rows, crashes, size)
    assert found == plain(rows)


@pytest.mark.parametrize("aggregate", [Count(), len])
@pytest.mark.parametrize("kind", [Tumbling(second(10)), Hopping(second(10), every=second(5))])
def test_closed_windows_leave_no_state(kind: Any, aggregate: Any) -> None:
    left = _left_after(kind, aggregate)
    assert left == [], "only the task's own progress may be left"


@pytest.mark.parametrize("kind", [Sliding(second(10)), Session(second(10))])
def test_closed_windows_that_store_values_leave_no_state(kind: Any) -> None:
    assert _left_after(kind, len) == []


def _left_after(kind: Any, aggregate: Any) -> Any:
    app = StreamProcessor(None, "app")
    app.source("in").window(kind, grace=second(3)).aggregate(aggregate).sink("out")
    driver = TopologyTestDriver(app)
    for time in (5, 17, 15, 4, 30, 29):
        driver.pipe("in", time, key="k", timestamp=time)
    driver.advance(100)
    return driver._stores["in", 0].scan(b"", b"\xff\xff")


def test_late_records_go_to_the_late_stream() -> None:
    app = StreamProcessor(None, "app")
    windowed = app.source("in").window(second(10), grace=second(5))
    windowed.aggregate(Count(), late=lambda late: late.sink("late")).sink("out")
    driver = TopologyTestDriver(app)
    for time in (1, 14, 9, 15, 8, 16):
        driver.pipe("in", time, key="k", timestamp=time)
    assert [message.payload for message in driver.read("out")] == [2]
    assert [message.payload for message in driver.read("late")] == [8]
    assert driver.late == {"window-1": 1}
    driver.advance(25)
    assert [message.payload for message in driver.read("out")] == [3]


def test_a_window_closes_after_a_crash_without_another_record_of_its_key() -> None:
    app = StreamProcessor(None, "app")
    app.source("in").window(second(10), grace=0).aggregate(Count()).sink("out")
    driver = TopologyTestDriver(app)
    driver.pipe("in", None, key="quiet", timestamp=1)
    driver.crash()
    driver.pipe("in", None, key="other", timestamp=11)
    assert [message.key for message in driver.read("out")] == ["quiet"]


def test_an_idle_partition_holds_the_watermark_back_until_its_timeout() -> None:
    app = StreamProcessor(None, "app")
    app.source("in").key_by("k").window(second(10), grace=0).aggregate(Count()).sink("out")
    driver = TopologyTestDriver(app, partitions=2)
    driver.pipe("in", {"k": 1}, timestamp=1, partition=0)
    driver.pipe("in", {"k": 1}, timestamp=100, partition=0)
    assert not driver.read("out"), "the other partition may still have records of that time"
    driver.advance(50)
    assert len(driver.read("out")) == 1


def test_the_size_of_batches_does_not_change_which_records_are_late() -> None:
    times = [1, 12, 3, 25, 14, 11, 40, 27, 38, 22, 60]

    def run(size: int) -> list[list[Any]]:
        app = StreamProcessor(None, "app")
        windowed = app.source("in").filter(lambda t: t != 60).window(second(10), grace=second(2))
        windowed.aggregate(list, late=lambda late: late.sink("late")).sink("out")
        driver = TopologyTestDriver(app)
        for at in range(0, len(times), size):
            driver.pipe_many(
                "in",
                [Message("k", t, timestamp=from_ms(t * 1000)) for t in times[at : at + size]],
            )
        return [[m.payload for m in driver.read(topic)] for topic in ("out", "late")]

    one_by_one = run(1)
    assert one_by_one == [[[1], [12], [25], [38], [40]], [3, 14, 11, 27, 22]]
    assert all(run(size) == one_by_one for size in (2, 3, 11))


def test_windows_can_use_processing_time() -> None:
    app = StreamProcessor(None, "app")
    source = app.source("in", timestamp=PROCESSING_TIME)
    source.window(second(10), grace=0).aggregate(list).sink("out")
    driver = TopologyTestDriver(app)
    # The time of the clock, and the time in the record.
    for time, reported in ((1, 500), (9, -3), (11, 2)):
        driver.pipe("in", reported, key="k", timestamp=time)
    assert [message.payload for message in driver.read("out")] == [[500, -3]]


def test_a_processing_clock_that_goes_back_makes_nothing_late() -> None:
    app = StreamProcessor(None, "app")
    app.source("in", timestamp=PROCESSING_TIME).window(second(10), grace=0).aggregate(list).sink(
        "out"
    )
    driver = TopologyTestDriver(app)
    for time in (1, 11, 9, 12, 20):
        driver.pipe("in", time, key="k", timestamp=time)
    assert [message.payload for message in driver.read("out")] == [[1], [11, 9, 12]]


@pytest.mark.parametrize("aggregate", [sum, Sum()])
@pytest.mark.parametrize("kind", [Tumbling(second(10)), Session(second(3))])
def test_open_windows_can_be_queried(kind: Any, aggregate: Any) -> None:
    app = StreamProcessor(None, "app")
    app.source("in").window(kind, grace=0).aggregate(aggregate).sink("out")
    driver = TopologyTestDriver(app)
    for time in (10, 11, 12):
        driver.pipe("in", time, key="k", timestamp=time)
    assert driver.query("k") == {"window-1": {10_000: 33}}
    assert driver.query("other") == {}


def test_state_of_another_topology_is_refused() -> None:
    def app(size: int) -> StreamProcessor:
        processor = StreamProcessor(None, "app")
        processor.source("in").window(second(size), grace=0).aggregate(Count()).sink("out")
        return processor

    store = MemoryStore()
    Task(app(10).topology, "in", 0, store).save()
    Task(app(10).topology, "in", 0, store)
    with pytest.raises(TopologyChanged, match=r"step 1 was .*0:00:10.* and is .*0:00:20") as caught:
        Task(app(20).topology, "in", 0, store)
    assert isinstance(caught.value, AegisError)


def test_repartitioned_state_of_another_topology_is_refused() -> None:
    """Otherwise an additional step before `key_by` would silently start with empty state."""
    stores: dict[str, MemoryStore] = defaultdict(MemoryStore)

    def begun(*steps: Callable[[Any], Any]) -> None:
        app = StreamProcessor(None, "app")
        stream = app.source("in")
        for step in steps:
            stream = stream.map(step)
        stream.key_by("k").window(second(10), grace=0).aggregate(Count()).sink("out")
        (topic,) = app.topology.repartitions
        Task(app.topology, topic, 0, stores[topic]).save()

    begun()
    with pytest.raises(TopologyChanged):
        begun(dict)


def test_a_removed_source_does_not_hold_event_time_back() -> None:
    def app(*topics: str) -> Topology:
        processor = StreamProcessor(None, "app")
        processor.source(topics).key_by("k").window(second(10), grace=0).aggregate(Count()).sink(
            "out"
        )
        return processor.topology

    store = MemoryStore()
    before, now = app("a", "b"), app("a")
    (topic,) = now.repartitions

    def results(topology: Topology, writers: list[str], *values: bytes) -> int:
        task = Task(topology, topic, 0, store, writers=writers)
        offsets = [task.position + number for number in range(len(values))]
        records = MessageBatch(topic, 0, offsets, [0] * len(values), [*values], [*values])
        asyncio.run(task.process(records))
        task.save()
        return len(task.take().sent)

    marks = packed_mark("a/0", 1_000), packed_mark("b/0", 1_000)
    assert results(before, ["a/0", "b/0"], packed_record(0, "k", None, 1_000), *marks) == 0
    assert results(now, ["a/0"], packed_mark("b/0", 2_000), packed_mark("a/0", 50_000)) == 1


@pytest.mark.parametrize("kind", [KINDS[name][0] for name in KINDS])
def test_values_that_cannot_be_stored_open_no_window(kind: Any) -> None:
    app = StreamProcessor(None, "app", on_error="skip")
    app.source("in").map(lambda v: v or object()).window(kind, grace=0).aggregate(len).sink("out")
    driver = TopologyTestDriver(app)
    for time in (0, 100, 200):
        driver.pipe("in", time, key="k", timestamp=time)
    driver.advance(150)
    assert {message.payload for message in driver.read("out")} == {1}


@pytest.mark.parametrize("kind", [Sliding(second(10)), Tumbling(timedelta(days=5))])
def test_a_window_may_begin_before_the_year_one(kind: Any) -> None:
    """Go's zero time is the first moment of that year."""
    app = StreamProcessor(None, "app")
    app.source("in", timestamp="t").window(kind, grace=0).aggregate(Count()).sink("out")
    driver = TopologyTestDriver(app)
    for time in ("0001-01-01T00:00:00Z", "2026-01-01T00:00:00Z"):
        driver.pipe("in", {"t": time}, key="k")
    (message,) = driver.read("out")
    assert message.headers["window-start"] == "0001-01-01T00:00:00+00:00"


def test_an_impossible_timestamp_does_not_change_event_time() -> None:
    """Kafka's clients send any number as a timestamp, such as nanoseconds."""
    app = StreamProcessor(None, "app", on_error="skip")
    app.source("in").window(second(10), grace=0).aggregate(Count()).sink("out")
    task = Task(app.topology, "in", 0, MemoryStore(), on_error="skip")
    times = [1_000, 10**18, 2_000, 11_000]
    asyncio.run(task.process(MessageBatch("in", 0, [0, 1, 2, 3], times, ["k"] * 4, [None] * 4)))
    (sent,) = task.take().sent
    assert sent.batch.values == [2]
    assert (task.context.failures, task.context.late.total(), task.time.watermark) == (1, 0, 11_000)


@pytest.mark.parametrize("is_mixed", [False, True])
def test_seconds_just_before_midnight_belong_to_that_day(is_mixed):
    """The codec converts a batch of numbers, and times of mixed forms are converted singly."""
    app = StreamProcessor(None, "app")
    days = app.source("in", timestamp="t").window("1d", grace=0)
    days.aggregate(lambda day: day.start.isoformat()).sink("out")
    driver = TopologyTestDriver(app)
    moment = datetime.fromisoformat("2023-12-31T23:59:59.999999Z")
    forms = [moment.timestamp(), moment.isoformat() if is_mixed else moment.timestamp()]
    driver.pipe_many("in", [Message("k", {"t": form}) for form in forms])
    driver.finish()
    assert [message.payload[:10] for message in driver.read("out")] == ["2023-12-31"]
