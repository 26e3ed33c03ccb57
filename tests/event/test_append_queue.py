"""Appends that share a batch keep their own results, conditions and order."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.connection.delays import Delays
from aegis_cluster.client.connection.metadata import ShardAddress
from aegis_cluster.errors import OutcomeUnknown, Unavailable, WrongExpectedVersion
from aegis_cluster.event import Appended, Event, EventStore, ExpectedVersion
from aegis_cluster.event.append_queue import (
    IN_FLIGHT,
    SHARED_APPENDS,
    AppendQueue,
    Item,
    _joined,
    _requests,
    grouped,
)
from aegis_cluster.wire.messages.events import Append, AppendEvents, StreamAppend
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX, encode_request
from tests.places import run_simulated

if TYPE_CHECKING:
    from tests.event.conftest import Run


def test_a_refused_append_does_not_affect_those_in_its_batch(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        def append(number: int) -> Any:
            expected = 7 if number % 10 == 3 else ExpectedVersion.NO_STREAM
            events = [Event("E", [number, place]) for place in range(1 + number % 3)]
            return store.append(f"s-{number}", events, expected_version=expected)

        found = await asyncio.gather(*map(append, range(60)), return_exceptions=True)
        for number, one in enumerate(found):
            events = await store.load(f"s-{number}")
            if number % 10 == 3:
                assert isinstance(one, WrongExpectedVersion)
                assert one.details["stream"] == f"s-{number}"
                assert events == []
                continue
            assert isinstance(one, Appended)
            assert [event.data for event in events] == [[number, n] for n in range(1 + number % 3)]
            assert (one.first_version, one.version) == (0, number % 3)
            assert (one.partition, one.offset) == (events[0].partition, events[0].offset)

    store_run(work)


def test_waiting_appends_to_one_partition_share_batches(store_run: Run) -> None:
    async def work(store: EventStore) -> None:
        await asyncio.gather(*(store.append(f"s-{n}", Event("E", n)) for n in range(40)))
        deadline = store.engine.deadline(None)
        batches = [await store._events.scan(one, 0, 1 << 20, deadline) for one in (0, 1)]
        assert sum(map(len, batches[0])) + sum(map(len, batches[1])) == 40
        assert len(batches[0]) + len(batches[1]) < 10

    store_run(work)


def test_appends_to_one_stream_keep_their_order_after_a_shared_batch_is_refused(
    store_run: Run,
) -> None:
    """Each append expects the version that the one before it makes, and none waits for another."""

    async def work(store: EventStore) -> None:
        # The first appends find the topic and its leaders, which may change their order.
        await asyncio.gather(*(store.append(f"first-{n}", Event("E")) for n in range(8)))
        appends, refused = [], []
        for number in range(30):
            wrong = store.append(f"other-{number}", Event("E"), expected_version=7)
            refused.append(asyncio.create_task(wrong))
            expected = number - 1 if number else ExpectedVersion.NO_STREAM
            right = store.append("s", Event("E", number), expected_version=expected)
            appends.append(asyncio.create_task(right))
            for _ in range(number % 7):
                await asyncio.sleep(0)
        assert [one.version for one in await asyncio.gather(*appends)] == list(range(30))
        errors = await asyncio.gather(*refused, return_exceptions=True)
        assert all(isinstance(error, WrongExpectedVersion) for error in errors)

    store_run(work)


def item(name: str, *, log: int = 1, size: int = 100, is_alone: bool = False) -> Item:
    append = Append(log, (StreamAppend(name, -2, bytes(16)),))  # type: ignore[arg-type]
    future: Any = None
    return Item(append, [], 0.0, future, (name,), is_alone, size)


def names(groups: list[list[Item]]) -> list[list[str]]:
    return [[one.names[0] for one in group] for group in groups]


def test_appends_are_grouped_by_partition_unless_their_order_matters() -> None:
    cases: dict[str, tuple[list[Item], set[str], list[list[str]], list[str]]] = {
        "two partitions": (
            [item("a"), item("b", log=2), item("c"), item("d", log=2)], set(),
            [["a", "c"], ["b", "d"]], [],
        ),
        "one stream twice": ([item("a"), item("b"), item("a")], set(), [["a"], ["b"], ["a"]], []),
        "a stream that is held": ([item("a"), item("b"), item("a")], {"a"}, [["b"]], ["a", "a"]),
        "an append with a batch": (
            [item("a"), item("b", is_alone=True), item("c")], set(), [["a", "c"], ["b"]], [],
        ),
        "large events": (
            [item("a", size=30_000), item("b", size=9_000)], set(), [["a"], ["b"]], [],
        ),
    }  # fmt: skip
    for name, (waiting, held, expected, left) in cases.items():
        groups, rest = grouped(waiting, held)
        assert names(groups) == expected, name
        assert [one.names[0] for one in rest] == left, name
    many, _ = grouped([item(str(n)) for n in range(SHARED_APPENDS + 1)], set())
    assert list(map(len, many)) == [SHARED_APPENDS, 1]


def test_a_request_has_no_more_names_than_a_node_accepts() -> None:
    groups, _ = grouped([item(f"{number:05}" + "🐘" * 250) for number in range(2_000)], set())
    requests = list(_requests(groups))
    for some in requests:
        fields = AppendEvents(tuple(map(_joined, some)))
        first = encode_request(fields.api, fields, correlation=1, ms_left=1)[0]
        assert len(first) < REQUEST_CONTROL_BYTES_MAX
    assert [group for some in requests for group in some] == groups


def test_appends_go_on_after_a_program_has_cancelled_all_tasks() -> None:
    class Link:
        is_ready = False
        sent = 0

        async def ready(self, _: float) -> None:
            await asyncio.Event().wait()

        def begin(self, *_: Any, **__: Any) -> None:
            self.sent += 1

    async def work() -> None:
        link: Any = Link()
        cluster: Any = type("Cluster", (), {"link": lambda *_: link, "now": lambda _: 0.0})()
        queue, address = AppendQueue(cluster), ShardAddress(1, 0, "a", "a")
        deadline = asyncio.get_running_loop().time() + 100
        rows = [(0, b"s", b"", [])]

        async def append() -> None:
            await queue.submit(address, item("s").append, rows, 100, deadline)  # type: ignore[arg-type]

        waiting = asyncio.create_task(append())
        for _ in range(5):
            await asyncio.sleep(0)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        link.is_ready = True
        waiting = asyncio.create_task(append())
        for _ in range(5):
            await asyncio.sleep(0)
        assert link.sent == 1
        waiting.cancel()

    asyncio.run(work())


def test_each_append_ends_at_its_own_deadline_and_says_whether_it_was_sent() -> None:
    async def work() -> None:
        loop, sent = asyncio.get_running_loop(), asyncio.Event()
        link = type("Link", (), {"is_ready": True, "begin": lambda *_, **__: sent.set()})()
        cluster = type("Cluster", (), {"link": lambda *_: link, "now": lambda _: loop.time()})()
        cluster.delays = Delays()
        queue, address = AppendQueue(cluster), ShardAddress(1, 0, "a", "a")

        def submit(name: str, seconds: float) -> Any:
            rows = [(0, b"s", b"", [])]
            return queue.submit(address, item(name).append, rows, 100, loop.time() + seconds)

        patient = [submit(f"s-{number}", 1_000) for number in range(IN_FLIGHT)]
        in_flight = submit("in flight", 0.02)
        await sent.wait()
        waiting = [submit("second", 0.04), submit("first", 0.01)]
        found = await asyncio.gather(in_flight, *waiting, return_exceptions=True)
        assert list(map(type, found)) == [OutcomeUnknown, Unavailable, Unavailable]
        assert not any(one.done() for one in patient)

    run_simulated(work())


def test_a_subclass_that_overrides_append_many_sees_every_append(store_run: Run) -> None:
    seen = []

    class Watched(EventStore):
        async def append_many(self, events: Any, *rest: Any, **options: Any) -> Any:
            seen.extend(events)
            return await super().append_many(events, *rest, **options)

    async def work(store: EventStore) -> None:
        watched = Watched(store.engine, store.topic)
        await watched.append("s", Event("E"), expected_version=ExpectedVersion.NO_STREAM)
        assert (await watched.append("s", Event("E"), expected_version=0)).version == 1

    store_run(work)
    assert seen == ["s", "s"]
