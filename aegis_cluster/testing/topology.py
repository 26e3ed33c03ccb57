"""Runs a processor's topology in memory: no cluster, no clock, no files.

    driver = TopologyTestDriver(processor)
    driver.pipe("raw-events", {"type": "purchase"}, key="anna", timestamp=0)
    driver.read("purchase-metrics")     # the messages sent since the last read

Tasks, state and event time work as in a running processor. Records for repartition topics are
processed at once. For joins with tables, messages count as stored in the order of the calls.

A task
holds a record for a join until all sources have passed its append time (its stamp).
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context, copy_context
from dataclasses import dataclass, field, fields, replace
from inspect import isasyncgenfunction
from itertools import starmap
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

from aegis_cluster.basics import arguments
from aegis_cluster.client.fixed_messages import frozen_payload
from aegis_cluster.client.message import Message, ReceivedMessage, from_ms, to_row
from aegis_cluster.client.user_functions import PAUSES_BEFORE_AWAITING, is_async
from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.limits import MESSAGE_BYTES_MAX
from aegis_cluster.stream.common.pool import check_program
from aegis_cluster.stream.deployments.layout import TopicLayout
from aegis_cluster.stream.deployments.topology_checks import topology_refusals
from aegis_cluster.stream.event_time import milliseconds
from aegis_cluster.stream.node_specs import PooledMap, WriteRows
from aegis_cluster.stream.runtime.commit_cycle import CommitCycle
from aegis_cluster.stream.runtime.dead_letters import Original, repartitioned
from aegis_cluster.stream.runtime.idle_input import pending_by_topic
from aegis_cluster.stream.runtime.key_checks import KeyChecks
from aegis_cluster.stream.runtime.table_sinks import Databases
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores.state import NO_TIME, MemoryStore, key_order
from aegis_cluster.stream.tables.planner import with_repartitions
from aegis_cluster.stream.tables.specs import View
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.payload import (
    RESERVED_HEADERS,
    decode_key,
    decode_payload,
    encode_key,
    encode_payload,
)
from aegis_cluster.wire.values import plain_key

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from aegis_cluster.basics.quantities import Seconds
    from aegis_cluster.client.publish.columns import Columns as Encoded
    from aegis_cluster.stream.operators.context import FailedRecord
    from aegis_cluster.stream.operators.source_step import Records
    from aegis_cluster.stream.processor import StreamProcessor
    from aegis_cluster.stream.sinks.rejections import Rejection
    from aegis_cluster.stream.sinks.write_table_step import WriteTableStep
    from aegis_cluster.stream.topology import Node

_CHANGELOG: Final = ""
"""Stands for the changelog topic, which the driver does not keep."""


@dataclass(frozen=True, slots=True)
class _InputBatch:
    offsets: list[int]
    timestamps: list[int]
    keys: list[Any]
    values: list[Any]
    columns: None = None
    """None, so that tasks take values as they were piped, even from CDC topics or event stores."""
    encoded: list[Any] = field(default_factory=list)
    """The bytes and headers of piped values, for sources with a type."""


class TopologyTestDriver:
    """Runs one processor in memory, without a cluster. Do not share it between threads.

    partitions: the number that each source topic has; a record's key chooses one.

    Errors follow the processor's `on_error`: with `"stop"`, `pipe` raises `ProcessingFailed`; dead
    letters are sent to their topic.
    """

    def __init__(self, processor: StreamProcessor, *, partitions: int = 1) -> None:
        if partitions < 1:
            raise Misuse(f"partitions = {partitions}; a topic has 1 or more.")
        if any(isinstance(node.spec, View) for node in processor.topology.nodes):
            raise Misuse(
                "A view takes its types from a connector, which the test driver lacks. Test it with"
                " a CDCEngine on a SQLite file."
            )
        for refusal in topology_refusals(processor.topology, ()):
            raise refusal
        counts = dict.fromkeys(processor.topology.source_topics, partitions)
        # Adds repartition topics where keys must meet. The steps that handle the snapshots of CDC
        # topics are left out.
        self._topology = with_repartitions(processor.topology, counts)
        # Functions in a process pool need a main module that is safe to import again.
        if self._topology.has_pool:
            check_program()
        self._settings = processor.settings
        self._partitions = partitions
        self._is_async = any(map(_is_async, self._topology.nodes))
        self._stores: dict[tuple[str, int], MemoryStore] = {}
        self._tasks: dict[tuple[str, int], Task] = {}
        self._ends: dict[tuple[str, int], int] = defaultdict(int)
        self._inputs: dict[tuple[str, int], dict[int, ReceivedMessage]] = defaultdict(dict)
        self._waiting: deque[tuple[str, int, _InputBatch]] = deque()
        self._outputs: dict[str, list[Message]] = defaultdict(list)
        self._clock_ms = 0
        self._present_ms = NO_TIME
        """The latest time of publishing, or of an event, plus the time that has passed idle."""
        self._idle_ms = 0
        # Under another name, so that a test cannot empty the table of the real application.
        owner = f"test of {processor.application_id}"
        # A database sink's history is the deployment in which it began to write. A random one makes
        # each driver a new writer.
        histories = dict.fromkeys((node.name for node in self._topology.nodes), uuid4().int >> 66)
        self._databases = Databases(owner, histories, self._skip)
        topics = self._topology.task_topics
        dead = processor.dead_letter_topic
        written = [*topics, *self._topology.sink_topics, dead, self._topology.late_topic]
        self._layout = TopicLayout(
            self._topology,
            dict.fromkeys(topics, partitions),
            dict.fromkeys(written, MESSAGE_BYTES_MAX),
            dead,
            self._topology.ordered,
        )
        # Keeps partial results for one key from overwriting each other in a sink.
        self._key_checks = KeyChecks(self._layout)
        for topic in self._topology.task_topics:
            for partition in range(partitions):
                self._stores[topic, partition] = MemoryStore()
                self._tasks[topic, partition] = self._task(topic, partition)

    def _task(self, topic: str, partition: int) -> Task:
        return Task(
            self._topology,
            topic,
            partition,
            self._stores[topic, partition],
            on_error=self._settings.on_error,
            writers=self._layout.writers(topic),
            max_ahead_ms=self._settings._max_ahead_ms,  # noqa: SLF001
            ordered=self._layout.ordered,
            key_checks=self._key_checks,
            is_serial=self._layout.is_serial(topic),
        )

    # ---- records

    def pipe(
        self,
        topic: str,
        value: Any,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes] | None = None,
        timestamp: float | datetime | None = None,
        partition: int | None = None,
        now: float | datetime | None = None,
    ) -> None:
        """Publish one message to a source topic, and process everything that follows from it.

        timestamp: of the message, in seconds since 1970 or as an aware `datetime`; None for 0.
        partition: None to choose it by the key.
        now: the time of publishing, for the processor's `max_ahead`; with None, event time may run
            ahead.

        Raises `Misuse` if the topic is not a source, and `ProcessingFailed` if the processor stops.
        """
        time = 0 if timestamp is None else milliseconds(timestamp, "timestamp")
        self._publish(topic, [(key, value, time, headers)], partition)
        self._run(now)

    def pipe_many(
        self,
        topic: str,
        messages: Iterable[Message],
        *,
        partition: int | None = None,
        now: float | datetime | None = None,
    ) -> None:
        """Publish messages to a source topic as one batch for each partition, and process them.

        now: as in `pipe`.
        """
        rows = [
            (
                m.key,
                frozen_payload(m.payload),
                0 if m.timestamp is None else milliseconds(m.timestamp, "timestamp"),
                copy_value(m.headers),
            )
            for m in messages
        ]
        self._publish(topic, rows, partition)
        self._run(now)

    def _publish(
        self, topic: str, rows: list[tuple[Any, Any, int, Any]], partition: int | None
    ) -> None:
        if topic not in self._topology.source_topics:
            raise Misuse(
                f"{topic!r} is no source of this topology; these are:"
                f" {', '.join(self._topology.source_topics)}."
            )
        self._idle_ms = 0
        by_partition: dict[int, _InputBatch] = {}
        for key, value, time, given in rows:
            name, marks = encode_key(key)
            chosen = 0 if name is None else partition_for(name, self._partitions)
            number = chosen if partition is None else partition
            if not 0 <= number < self._partitions:
                raise Misuse(f"partition = {number}; the driver has {self._partitions}.")
            batch = by_partition.setdefault(number, _InputBatch([], [], [], []))
            data, headers = encode_payload(value)
            batch.encoded.append((data, [*headers, *to_row(b"", 0, None, given)[3]]))
            self._append(
                topic, number, batch, (decode_key(name, marks), decode_payload(data, headers), time)
            )
        for number, batch in sorted(by_partition.items()):
            self._waiting.append((topic, number, batch))

    def _append(
        self, topic: str, partition: int, batch: _InputBatch, row: tuple[Any, Any, int]
    ) -> None:
        source = topic, partition
        offset = self._ends[source]
        self._ends[source] += 1
        key, value, time = row
        batch.offsets.append(offset)
        batch.keys.append(key)
        batch.values.append(value)
        batch.timestamps.append(time)
        self._inputs[source][offset] = ReceivedMessage(
            key, copy_value(value), topic=topic, partition=partition, offset=offset, time_ms=time
        )

    def advance(self, time: float | datetime) -> None:
        """Advance event time in all partitions of the sources, without a record."""
        watermark = milliseconds(time, "time")
        for (topic, _), task in self._tasks.items():
            if topic in self._topology.source_topics:
                self._drive(task.follow(watermark))
                self._collect(task)
        self._run()

    def idle(self, time: Seconds) -> None:
        """Let time pass without a record, for the processor's `close_after_idle` and a join's
        `wait`. The clock continues from the last `now` of `pipe`, or from the latest event time."""
        time_ms = round(1000 * arguments.seconds(time, "time"))
        if any(getattr(node.spec, "wait_ms", None) for node in self._topology.nodes):
            stamps = (task.join_buffer.stamp for task in self._tasks.values() if task.join_buffer)
            self._reach(max(stamps) + time_ms)
            self._run()
        watermarks = (task.time.watermark for task in self._tasks.values())
        self._present_ms = max(self._present_ms, *watermarks) + time_ms
        self._idle_ms += time_ms
        idle_ms = self._settings._close_after_idle_ms  # noqa: SLF001
        if idle_ms is not None and self._idle_ms >= idle_ms:
            while self._close_pending(self._present_ms - idle_ms):
                self._run()

    def _close_pending(self, latest_ms: int) -> bool:
        """Move the sources to the windows that are due by then. Returns whether any has moved."""
        pending = pending_by_topic(self._tasks.values())
        has_moved = False
        for (topic, _), task in self._tasks.items():
            if topic in pending and not task.is_behind_repartition:
                watermark = pending[topic].target(latest_ms)
                if watermark is not None and watermark > task.time.watermark:
                    self._drive(task.follow(watermark))
                    self._collect(task)
                    has_moved = True
        return has_moved

    def finish(self) -> None:
        """Close all open windows and fire all pending timers, as `finish(close_windows=True)` of a
        running processor does."""
        for task in self._tasks.values():
            self._drive(task.close())
            self._collect(task)
            self._run()

    def crash(self) -> None:
        """Lose everything except the stored state, as a crash does, and create all tasks again."""
        for partition, old in self._tasks.items():
            task = self._tasks[partition] = self._task(*partition)
            task.time.watermark = old.time.watermark  # a worker commits it with its offsets

    # ---- output

    def read(self, topic: str) -> list[Message]:
        """The messages that were sent to a topic since the last call."""
        return self._outputs.pop(topic, [])

    def query(self, key: Any, step: str | None = None) -> dict[str, Any]:
        """The state for a key, by step."""
        results: dict[str, Any] = {}
        for task in self._tasks.values():
            results |= task.query(plain_key(key), step)
        return results

    def range(
        self, low: Any = None, high: Any = None, step: str | None = None
    ) -> dict[str, dict[Any, Any]]:
        """The state of tables and of aggregates without windows, for keys from `low` to `high`
        inclusive, by step."""
        entries: dict[str, dict[Any, Any]] = {}
        for task in self._tasks.values():
            for name, rows in task.range(low, high, step).items():
                entries.setdefault(name, {}).update(rows)
        return {
            name: {key: rows[key] for key in sorted(rows, key=key_order)}
            for name, rows in entries.items()
        }

    @property
    def late(self) -> dict[str, int]:
        """The number of late records, by step."""
        return dict(sum((task.context.late for task in self._tasks.values()), Counter[str]()))

    # ---- internal

    def _run(self, now: float | datetime | None = None) -> None:
        now_ms = None if now is None else milliseconds(now, "now")
        if now_ms is not None:
            self._present_ms = now_ms
        while self._waiting or self._join_held():
            topic, partition, batch = self._waiting.popleft()
            task = self._tasks[topic, partition]
            if not task.is_behind_repartition:
                # The clock is the newest timestamp of the batch, for topologies that use it.
                self._clock_ms = max(batch.timestamps, default=0)
            self._drive(task.process(batch, self._clock_ms, now_ms))
            self._collect(task, batch)
            while task.join_buffer is not None and task.join_buffer.has_due:
                self._drive(task.release())
                self._collect(task)
        if unwritten := self._databases.unwritten(self._tasks.values()):
            _awaited(self._write(unwritten))

    async def _write(self, steps: list[WriteTableStep]) -> None:
        with closing(self._databases):
            await self._databases.write(steps, lambda _: asyncio.sleep(0))

    async def _skip(self, rejected: Sequence[Rejection]) -> None:
        if self._settings.on_error == "dead_letter":
            letters = [left.dead_letter(MESSAGE_BYTES_MAX) for left in rejected]
            self._outputs[self._layout.dead_letter_topic] += letters

    def _join_held(self) -> bool:
        """Move all sources past the records that wait for a join. Returns whether any has moved."""
        self._reach(max(task.wanted for task in self._tasks.values()))
        return bool(self._waiting)

    def _reach(self, stamp: int) -> None:
        for task in self._tasks.values():
            if task.is_stamping_source and task.context.stamp < stamp:
                task.reach(stamp)
                self._collect(task)

    def _drive(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine to its end. It gets an event loop only if a function is async, or has
        returned an awaitable."""
        if self._is_async:
            _awaited(work)
            return
        context = copy_context()
        # Makes the coroutine yield before its first real await, so that it can move to a loop.
        context.run(PAUSES_BEFORE_AWAITING.set, True)
        try:
            context.run(work.send, None)
        except StopIteration:
            return
        context.run(PAUSES_BEFORE_AWAITING.set, False)
        _awaited(work, context)

    def _collect(self, task: Task, batch: _InputBatch | None = None) -> None:
        """Send everything that a running processor would commit."""
        cycle = CommitCycle(self._layout, self._original)
        cycle.add(task, batch)
        cycle.save(task, _CHANGELOG)
        for topic, partition, messages, records in cycle.outgoing():
            if topic in self._topology.repartitions and records is not None:
                self._loop_back(topic, partition, records)
            elif topic != _CHANGELOG:
                sent = [
                    replace(message, payload=copy_value(message.payload)) for message in messages
                ]
                rows = () if records is None else records.rows()
                self._outputs[topic] += sent or starmap(_message, rows)

    def _original(self, task: Task, dead: FailedRecord, _: Records | None) -> Original:
        inputs = self._inputs[task.source]
        # No message, if only time has advanced.
        original: Message = inputs.get(dead.offset, Message())
        if task.is_behind_repartition and dead.offset in inputs:
            return repartitioned(original.payload)
        return Original(original)

    def _loop_back(self, topic: str, partition: int | None, records: Encoded) -> None:
        batches: dict[int, _InputBatch] = {}
        for time, key, value, _ in records.rows():
            number = partition_for(key or b"", self._partitions) if partition is None else partition
            batch = batches.setdefault(number, _InputBatch([], [], [], []))
            self._append(topic, number, batch, (decode_key(key, ()), value, time))
        self._waiting.extend((topic, number, batch) for number, batch in sorted(batches.items()))


def _message(
    time_ms: int, key: bytes | None, value: bytes | None, headers: list[tuple[str, bytes | None]]
) -> Message:
    """The message as a reader receives it."""
    texts = {name: (text or b"").decode() for name, text in headers if name not in RESERVED_HEADERS}
    payload = decode_payload(value, headers)
    return Message(decode_key(key, headers), payload, texts, from_ms(time_ms))


def _awaited(work: Coroutine[Any, Any, None], context: Context | None = None) -> None:
    """Run a coroutine in a new event loop; in another thread if this one is already running a
    loop."""

    def run() -> None:
        with asyncio.Runner() as runner:
            runner.run(work, context=context)

    if python_internals.running_loop() is None:
        run()
        return
    with ThreadPoolExecutor(1) as thread:
        thread.submit(run).result()


def _is_async(node: Node) -> bool:
    """Whether one of a node's functions is declared with `async def`."""
    functions = [getattr(node.spec, field.name) for field in fields(node.spec)]
    for given in functions:  # it grows by what is nested
        if isinstance(given, tuple):
            functions += given
    is_waiting = isinstance(node.spec, PooledMap | WriteRows)
    return is_waiting or any(is_async(f) or isasyncgenfunction(f) for f in functions)
