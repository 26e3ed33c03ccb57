"""Converts the results of tasks since the last commit to messages.

Within a partition, the records of a task come before its next watermark.

A task's output has records (`OutputRecords`), watermarks (`SentWatermark`), rows of SQL views
(`ViewRecords`) and failures (`FailedRecord`). In an ordered repartition topic, each record has the
name of its writing task and a stamp, the log append time of its source. The reader holds records
back to sort them by stamp.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.client.message import Message, now_ms, to_row
from aegis_cluster.client.publish.columns import Columns, row_bytes
from aegis_cluster.errors import AegisError, MessageTooLarge
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES, STREAM_CYCLE_RECORDS_MAX
from aegis_cluster.stream.common.message_keys import (
    NULL_KEY,
    as_message_key,
    key_in_topic,
)
from aegis_cluster.stream.event_time import moment_of
from aegis_cluster.stream.node_specs import Repartition
from aegis_cluster.stream.operators.context import (
    FailedRecord,
    OutputRecords,
    SentWatermark,
    ViewRecords,
)
from aegis_cluster.stream.operators.own_marks import gets_own_marks, tolerance_ms
from aegis_cluster.stream.runtime.dead_letters import (
    Original,
    original_of,
    provenance_of,
    replay_headers,
)
from aegis_cluster.stream.runtime.repartition import (
    ONLY_A_STAMP,
    packed_mark,
    packed_record,
    ready_name,
    traces_of,
)
from aegis_cluster.stream.runtime.spill import SpillQueue
from aegis_cluster.stream.sinks.messages import (
    dead_message,
    result_columns,
    result_message,
)
from aegis_cluster.stream.stores.changelog import record_key
from aegis_cluster.stream.stores.state import NEVER, NO_TIME
from aegis_cluster.stream.tables.specs import TableOutput
from aegis_cluster.wire.partitioner import partitions_for
from aegis_cluster.wire.values import pack_key, plain_key

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.deployments.layout import TopicLayout
    from aegis_cluster.stream.operators.source_step import Records
    from aegis_cluster.stream.runtime.task import Task

    FindOriginal = Callable[[Task, FailedRecord, Records | None], Original]

_HELD_BYTES: Final = 64
"""The bytes by which a record grows in the changelog while it is held."""
_KEYS_REMEMBERED: Final = 4_096


class Outgoing(NamedTuple):
    """Messages or encoded records for one topic.

    partition: None: the keys determine it.
    """

    topic: str
    partition: int | None
    messages: list[Message]
    records: Columns | None


class CommitCycle:
    """Collects the results between two commits, in the order in which they have to be sent.

    original: finds the record at which a step failed; by default in the task's input.
    """

    def __init__(self, layout: TopicLayout, original: FindOriginal | None = None) -> None:
        self._layout = layout
        self._original = original or original_of
        self._spill = SpillQueue()
        self._empty()
        self.changed: set[TopicPartition] = set()
        """The tasks that have something to commit."""
        self.records = 0
        """The number of records that were processed."""
        self.absorbed = 0
        """The number of processed records that add nothing to the commit's size; see
        `Task.absorbed`."""
        self.counts: Counter[str] = Counter()
        """The numbers of records, by field of `Totals`."""
        self.dropped: Counter[str] = Counter()
        """The number of records that came too late and were dropped, by step."""
        self.failed: Counter[str] = Counter()
        """The number of failures that were passed over, by step."""
        self.reasons: dict[str, str] = {}
        """For each of these steps, one of its failures."""
        """The number of records that came too late for some of their results, by step."""
        self.ahead: Counter[str] = Counter()
        """The number of records that are dated too far ahead to move event time, by task."""

    @property
    def is_full(self) -> bool:
        """Whether it holds as much as one commit should."""
        return self.records - self.absorbed >= STREAM_CYCLE_RECORDS_MAX

    def _empty(self) -> None:
        self._messages: defaultdict[str, list[Message]] = defaultdict(list)
        self._results_in: defaultdict[str, list[Columns]] = defaultdict(list)
        self._keyed: defaultdict[str, tuple[list[bytes], list[bytes]]] = defaultdict(
            lambda: ([], [])
        )
        self._stamped: defaultdict[tuple[str, str, int], list[tuple[bytes, int]]] = defaultdict(
            list
        )
        """The values and stamps for ordered topics, by topic, writer and partition."""
        self._marks: dict[tuple[str, str], SentWatermark] = {}
        """The last watermark, by topic and writer."""
        self._stamps: dict[tuple[str, str], int] = {}
        self._changes: list[Outgoing] = []
        self._notes: defaultdict[TopicPartition, tuple[list[bytes], list[bytes]]] = defaultdict(
            lambda: ([], [])
        )
        self._keyless: defaultdict[str, list[Message]] = defaultdict(list)

    def add(self, task: Task, records: Records | Message | None = None) -> None:
        """Add the new results of a task.

        records: its input, for dead letters; a message stands for a record that is undecodable.

        Raises `ProcessingFailed` if a result cannot be sent.
        """
        self.changed.add(task.source)
        taken = task.take()
        self._encode(task, taken.sent, None if isinstance(records, Message) else records)
        refused = task.take()  # results that cannot be sent
        self.counts.update(taken.counts)
        self.counts.update(refused.counts)
        self.dropped.update(taken.dropped)
        for output in (taken, refused):
            self.failed.update(output.failed)
            self.reasons |= output.reasons
        if taken.ahead:
            self.ahead[task.name] += taken.ahead
        for dead in [*taken.dead, *refused.dead]:
            self._add_letter(self._layout.dead_letter_topic, task, dead, records)
        for late in taken.late:
            self._add_letter(self._layout.topology.late_topic, task, late, records)

    def _add_letter(
        self, topic: str, task: Task, failed: FailedRecord, records: Records | Message | None
    ) -> None:
        if isinstance(records, Message):
            original = Original(records)
        elif failed.row:
            time = None if failed.time_ms is None else moment_of(max(0, failed.time_ms))
            original = Original(Message(*failed.row, timestamp=time))
        else:
            original = self._original(task, failed, records)
        more = {}
        if topic == self._layout.dead_letter_topic:
            more = replay_headers(self._layout.topology, failed.step, topic, original.place)
        limit = self._layout.message_bytes[topic]
        self._messages[topic].append(
            dead_message(failed, task.source, original.message, limit, more)
        )

    def note(self, partition: TopicPartition, key: bytes, value: bytes) -> None:
        """Add a record for one of the application's own topics."""
        keys, values = self._notes[partition]
        keys.append(key)
        values.append(value)

    def announce(self, task: Task, writers: Iterable[str]) -> None:
        """Have later tasks wait for new writers, which begin at this task's watermark and stamp."""
        for writer in writers:
            for marked in task.repartitions.first_marks():
                self._mark(writer, marked)

    def _encode(
        self,
        task: Task,
        results: list[OutputRecords | SentWatermark | ViewRecords],
        records: Records | None = None,
    ) -> None:
        for sent in results:
            if isinstance(sent, SentWatermark):
                self._mark(task.name, sent)
            elif isinstance(sent, ViewRecords):
                keys, values = zip(*sent.batch, strict=True)
                topic = self._layout.topology.view_topic(sent.node)
                self._changes.append(Outgoing(topic, 0, [], Columns(now_ms(), keys, values, [])))
            elif isinstance(sent.node.spec, Repartition):
                self._repartition(task, sent, records)
            else:
                self._results(task, sent)

    def spill(self, task: Task, directory: Path) -> None:
        """Move all messages to a file, with those of a task that is in the middle of a batch."""
        output = task.context.output
        sent = output.sent
        output.sent = []
        self._encode(task, sent)
        self._log(task, self._layout.topology.changelog_topic(task.source.topic))
        self._spill.add(self._in_memory(), directory)
        self._empty()
        self.changed.add(task.source)

    def _repartition(self, task: Task, sent: OutputRecords, records: Records | None) -> None:
        batch = sent.batch
        topic = self._layout.topology.repartition_topic(sent.node)
        is_ordered = topic in self._layout.ordered
        values, keys = ([], []) if is_ordered else self._keyed[topic]
        more = len(task.name) + _HELD_BYTES if is_ordered else 0
        kinds = set(map(type, batch.keys))
        plain = batch.keys if kinds == {str} else map(plain_key, batch.keys)
        rows = zip(plain, batch.values, batch.times, batch.origins, strict=True)
        has_metadata = sent.node.number in self._layout.topology.with_metadata
        # A table's keys that a sink topic would confuse have to meet in one task.
        is_table = self._layout.topology.carries_rows(sent.node)

        epoch = task.rebuild.progress.epoch if is_table else 0
        limit = self._layout.message_bytes[topic]
        encoded = key_in_topic if is_table else pack_key
        if sent.node.spec.as_text:
            encoded = _packed_text
        marks = self._own_marks(sent, topic)
        pack_row = task.state.pack_row
        # Behind a step with state, a record may be the result of many messages.
        is_traced = sent.node.inputs[sent.output].node not in self._layout.topology.from_state
        if task.context.on_error != "dead_letter" or task.is_behind_repartition or not is_traced:
            records = None
        version = self._layout.deployment.record_versions.get(topic)
        traces = None
        if version is not None and task.log is not None and not task.is_behind_repartition:
            traces = traces_of(version, task.log, batch.origins)
        for index, (key, value, time, origin) in enumerate(rows):
            trace = traces[index] if traces else ()
            metadata = batch.metadata(index) if has_metadata else (None, None)
            provenance = None if records is None else provenance_of(task, records, origin)
            try:
                packed = packed_record(
                    sent.output,
                    key,
                    value,
                    time,
                    *metadata,
                    epoch,
                    provenance,
                    trace,
                    marks.get(index),
                    pack_row,
                )
                name = _text_key(encoded, key) if type(key) is str else record_key(encoded(key))
                if (size := len(name) + len(packed) + more) > limit:
                    self._check_size(size, topic)
            except (AegisError, TypeError) as error:
                task.context.failed(sent.node, origin, error, key=key)
                continue
            values.append(packed)
            keys.append(name)
        if is_ordered:
            partitions = partitions_for(keys, self._layout.partitions[topic])
            for partition, packed in zip(partitions, values, strict=True):
                self._stamped[topic, task.name, partition].append((packed, sent.stamp))

    def _own_marks(self, sent: OutputRecords, topic: str) -> dict[int, int]:
        """Return the own marks of the records that need one, by index."""
        topology = self._layout.topology
        batch = sent.batch
        tolerance = tolerance_ms(topology, sent.node, is_serial=self._layout.is_serial(topic))
        if tolerance == NEVER:
            return {}
        marks = batch.marks
        if sent.own_marks and gets_own_marks(topology, sent.node):
            earlier = (sent.own_marks.get(origin, NO_TIME) for origin in batch.origins)
            marks = [*map(max, marks, earlier, strict=False)]
        if max(marks) - min(batch.times) <= tolerance:
            return {}
        rows = enumerate(zip(marks, batch.times, strict=True))
        return {
            at: mark for at, (mark, time) in rows if mark - time > tolerance and mark != NO_TIME
        }

    def _mark(self, writer: str, marked: SentWatermark) -> None:
        topic = self._layout.topology.repartition_topic(marked.node)
        if marked.ready is not None:
            name = ready_name(writer, marked.ready)
            if topic in self._layout.ordered:
                self._to_all(topic, writer, packed_mark(name, NO_TIME), marked.stamp)
            else:
                self._marks[topic, name] = marked
        elif marked.mark == NO_TIME:
            self._stamps[topic, writer] = marked.stamp
        elif self._layout.ordered.get(topic):
            self._to_all(topic, writer, packed_mark(writer, marked.mark), marked.stamp)
        else:
            self._marks[topic, writer] = marked

    def _to_all(self, topic: str, writer: str, value: bytes, stamp: int) -> None:
        """Add a message for each partition of an ordered topic."""
        for partition in range(self._layout.partitions[topic]):
            self._stamped[topic, writer, partition].append((value, stamp))

    def _results(self, task: Task, sent: OutputRecords) -> None:
        topic = sent.node.spec.topic
        limit = self._layout.message_bytes[topic]
        # The group of nulls is a key like others, so its changes have to stay in one partition.
        writer = self._layout.topology.nodes[sent.node.inputs[0].node]
        has_null = isinstance(writer.spec, TableOutput) and None in sent.batch.keys
        has_headers = sent.node.spec.with_record and any(sent.batch.headers or ())
        parts = None if has_null or has_headers else result_columns(sent.batch)
        if parts and max(part.largest for part in parts) <= limit and not self._messages[topic]:
            self._results_in[topic] += parts
            self.counts["written"] += len(sent.batch)
            return
        batch = sent.batch
        messages = self._messages[topic]
        windows = batch.windows or [None] * len(batch)
        rows = zip(batch.keys, batch.values, batch.times, windows, strict=True)
        for index, (key, value, time, window) in enumerate(rows):
            try:
                if has_null and key is None and topic in self._layout.compacted:
                    key = NULL_KEY
                message = result_message(key, value, time, window)
                if has_headers and (headers := copy(batch.metadata(index)[1])):
                    headers.update(message.headers)
                    message = replace(message, headers=headers)
                self._check_size(row_bytes(to_row(message, 0)) - BUFFERED_RECORD_EXTRA_BYTES, topic)
                (self._keyless[topic] if has_null and key is None else messages).append(message)
                self.counts["written"] += 1
            except AegisError as error:
                task.context.failed_at(sent.node, batch, index, error)
                if isinstance(writer.spec, TableOutput) and value is not None:
                    # A skipped row is absent, so its last value must not stay.
                    self._results(
                        task, sent._replace(batch=batch.taken([index]).with_values([None]))
                    )

    def _check_size(self, size: int, topic: str) -> None:
        limit = self._layout.message_bytes[topic]
        if size > limit:
            raise MessageTooLarge(
                f"A result of {size} bytes is over the limit of {topic}: {limit}.",
                have=size,
                at_most=limit,
            )

    def save(self, task: Task, changelog: str) -> None:
        """Add the changes of the task's state, for the changelog. Raises `ProcessingFailed`."""
        self._log(task, changelog)
        self.add(task)

    def _log(self, task: Task, changelog: str) -> None:
        if changes := task.save():
            keys = list(map(record_key, changes))
            records = Columns(now_ms(), keys, list(changes.values()), [])
            self._changes.append(Outgoing(changelog, task.source.partition, [], records))

    def outgoing(self) -> Iterator[Outgoing]:
        """End the cycle, and yield everything to send, in order."""
        yield from (Outgoing(topic, number, [], rows) for topic, number, rows in self._spill)
        yield from self._in_memory()

    def _in_memory(self) -> list[Outgoing]:
        outgoing = [
            Outgoing(topic, None, [], columns)
            for topic, parts in self._results_in.items()
            for columns in parts
        ]
        outgoing += [
            Outgoing(topic, None, rows, None) for topic, rows in self._messages.items() if rows
        ]
        outgoing += [Outgoing(topic, 0, rows, None) for topic, rows in self._keyless.items()]
        now = now_ms()
        outgoing += [
            Outgoing(topic, None, [], Columns(now, keys, values, []))
            for topic, (values, keys) in self._keyed.items()
            if values
        ]
        for (topic, writer), marked in self._marks.items():
            packed = packed_mark(writer, marked.mark)
            if topic in self._layout.ordered:
                self._to_all(topic, writer, packed, marked.stamp)
                continue
            outgoing += [
                Outgoing(topic, partition, [], Columns(now, [b""], [packed], []))
                for partition in range(self._layout.partitions[topic])
            ]
        for (topic, writer), stamp in self._stamps.items():
            self._to_all(topic, writer, ONLY_A_STAMP, stamp)
        for (topic, writer, partition), stamped in self._stamped.items():
            sent, stamps = zip(*stamped, strict=True)
            records = Columns(now, [writer.encode()] * len(sent), sent, [], stamps)
            outgoing.append(Outgoing(topic, partition, [], records))
        outgoing += [
            Outgoing(*partition, [], Columns(now, keys, values, []))
            for partition, (keys, values) in self._notes.items()
        ]
        return outgoing + self._changes


@lru_cache(_KEYS_REMEMBERED)
def _text_key(encoded: Callable[[Any], bytes], key: str) -> bytes:
    return record_key(encoded(key))


def _packed_text(key: Any) -> bytes:
    return pack_key(as_message_key(key))
