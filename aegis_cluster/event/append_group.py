"""An append group joins several appends into one: a batch for each partition, stored all or none.

Consecutive appends to one stream become one, if the later ones cannot fail where the first
succeeds.

An append with `marks` holds no ordinary events: it records settings of a stream, such as its
deletion or retention.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.event.model import Appended
from aegis_cluster.limits import KIB, STREAMS_PER_APPEND_MAX
from aegis_cluster.wire.event_frames import ANY, EVENT_ID_BYTES
from aegis_cluster.wire.messages.events import StreamAppend

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.event.outgoing import Encoded
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.messages import events

SHARED_BYTES: Final = 32 * KIB
"""The size of a shared batch. A reader of one stream gets whole batches, so they stay small."""


@dataclass(slots=True)
class Write:
    """The part of an append that goes to one stream.

    size: about that of its records in a batch.
    """

    partition: int
    append: StreamAppend
    records: Sequence[Row]
    size: int


class AppendCall:
    """One append, from its call until its result.

    messages: outgoing messages, which are published in one transaction with the events.
    partitions: the number of partitions of the event store.
    """

    def __init__(
        self,
        writes: Sequence[Write],
        messages: Sequence[Encoded],
        partitions: int,
        deadline: float,
        future: asyncio.Future[list[Appended]],
    ) -> None:
        self.writes = writes
        self.messages = messages
        self.partitions = partitions
        self.deadline = deadline
        self.future = future
        self.spans_partitions = self.is_alone = False
        self.size = 0
        for write in writes:
            self.size += write.size
            self.spans_partitions |= write.partition != writes[0].partition
            self.is_alone |= not write.records
        self.needs_transaction = self.spans_partitions or bool(messages)
        self.may_be_stored = False
        self.group: AppendGroup | None = None
        """None while it waits."""


@dataclass(slots=True)
class PartitionBatch:
    """The batch of one partition.

    ranks: the position of each stream with events among all such streams of the group.
    """

    streams: list[StreamAppend] = field(default_factory=list)
    records: list[Row] = field(default_factory=list)
    ranks: list[int] = field(default_factory=list)
    size: int = 0

    @property
    def is_condition(self) -> bool:
        """Whether its only record serves to hold streams whose versions are a condition."""
        return all(not stream.ids or stream.marks is not None for stream in self.streams)


class AppendGroup:
    """Appends that are sent together."""

    def __init__(self) -> None:
        self.calls: list[AppendCall] = []
        self.parts: dict[int, PartitionBatch] = {}
        self.has_ranks = self.has_chains = self.spans_partitions = False
        self.is_only = False
        """Whether no other group was under way when this one was sent."""
        self.task: asyncio.Task[Any] | None = None
        self._ranks = 0

    def fits(self, call: AppendCall) -> bool:
        for write in call.writes:
            part = self.parts.get(write.partition)
            if part is not None and (
                part.size + call.size > SHARED_BYTES
                or len(part.streams) + len(call.writes) > STREAMS_PER_APPEND_MAX
            ):
                return False
        return call.partitions == self.calls[0].partitions

    def add(self, call: AppendCall) -> None:
        """Add an append to streams that the group does not have yet."""
        self.calls.append(call)
        call.group = self
        self.spans_partitions |= call.spans_partitions
        ranks = self._ranks
        for write in call.writes:
            part = self.parts.get(write.partition)
            if part is None:
                part = self.parts[write.partition] = PartitionBatch()
            part.streams.append(write.append)
            if write.records:
                part.records += write.records
                part.size += write.size
                part.ranks.append(self._ranks)
                self._ranks += 1
        self.has_ranks |= self._ranks - ranks > 1

    def chain(self, call: AppendCall) -> bool:
        """Add the next append to the stream of the last one, if possible."""
        last = self.calls[-1]
        write = call.writes[0]
        is_alike = len(call.writes) == 1 and call.needs_transaction == last.needs_transaction
        if not is_alike or len(last.writes) > 1 or call.is_alone or not self.fits(call):
            return False
        part = self.parts[write.partition]
        before = part.streams[-1]
        reached = before.expected + len(before.ids) // EVENT_ID_BYTES
        if write.append.expected not in (ANY, reached if before.expected >= 0 else ANY):
            return False
        ids = before.ids + write.append.ids
        part.streams[-1] = StreamAppend(before.stream, before.expected, ids)
        part.records += write.records
        part.size += write.size
        self.calls.append(call)
        call.group = self
        self.has_chains = True
        return True

    def results(self, answers: Mapping[int, events.Appended]) -> Iterator[list[Appended]]:
        """Yield for each call where the events of its streams are."""
        starts: dict[str, tuple[int, int]] = {}
        for partition, answer in answers.items():
            names = [stream.stream for stream in self.parts[partition].streams if stream.ids]
            for name, versions, offset in zip(names, answer.versions, answer.offsets, strict=True):
                starts[name] = versions[0], offset
        for call in self.calls:
            results = []
            for write in call.writes:
                name = write.append.stream
                count = len(write.records)
                if count and write.append.marks is None:
                    first, offset = starts[name]
                    starts[name] = first + count, offset + count
                    last = first + count - 1
                    results.append(Appended(name, first, last, write.partition, offset))
            yield results
