"""Makes messages of the rows of `aegis publish --format messages`.

A row does not say whether its key was edited. So if its partition is not the one that we would
choose for its key, the stored message is read: the same key stays there, and a new one does not.

A row's views are the decoded forms of its key and payload, whose edits are encoded again. A
`PartitionedMessage` message has an explicit partition.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client import resending
from aegis_cluster.client.message import to_row
from aegis_cluster.client.message_json import (
    bytes_of,
    message_from_json,
    read_message,
    read_message_leniently,
    row_of,
)
from aegis_cluster.client.publish.many import PartitionedMessage
from aegis_cluster.client.publish.partitioners import with_partitioner
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import records_at
from aegis_cluster.errors import Forbidden, MessageTooLarge, Misuse, UnsupportedPayload
from aegis_cluster.schemas.payloads import Payloads

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.records import Row
    from aegis_cluster.client.message_json import NewMessage
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record

    type Position = tuple[str, int, int]

NO_PARTITION: Final = "message of a partition that the topic lacks was partitioned anew"
DELAYED: Final = "delayed message does not keep its partition"
UNVERIFIED: Final = "message kept a partition that may not be its key's (see --repartition)"


def checked(row: Row) -> Row:
    """The row with a `NewMessage`. Raises `BadInput`."""
    try:
        return row._replace(value=read_message(read_message_leniently(row.value)))
    except ValueError as error:
        raise row.bad(str(error)) from error


class MessageRows:
    """The rows for one topic.

    remark: counts remarks about a line.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        target: TopicInfo,
        remark: Callable[[list[str], int], None],
        *,
        repartition: bool,
        is_delayed: bool,
    ) -> None:
        self._cluster = engine.cluster
        self._deadline = partial(engine.deadline, None)
        self._name = target.name
        self._count = len(target.partitions)
        self._target = target
        self._remark = remark
        self._repartition = repartition
        self._is_delayed = is_delayed
        self._codec = Payloads(engine.session, self._deadline)
        self._partitions = resending.Partitions(
            target, lambda name: self._cluster.topic(name, self._deadline())
        )
        self._offsets: dict[str, dict[int, range]] = {}
        """The offsets that each topic had at first. Later messages may be our own."""
        self._stays: dict[tuple[bytes, int], bool] = {}
        """The decisions by key and partition, so that all messages of a key go the same way."""

    async def messages(self, rows: list[Row]) -> AsyncIterator[Row]:
        """The rows with messages to publish. Raises `BadInput` after all rows before that."""
        if any(row.value.key is not None and row.value.offset is not None for row in rows):
            # Their partitions are compared with those of their keys.
            self._target = await with_partitioner(self._cluster, self._target, self._deadline())
        doubtful = [row.value for row in rows if await self._may_have_edited_key(row.value)]
        originals = await self._read([self._position(new) for new in doubtful])
        for row in rows:
            try:
                yield row._replace(value=await self._message(row, originals))
            except (Misuse, UnsupportedPayload, MessageTooLarge) as error:
                raise row.bad(f"cannot be published: {error}".removesuffix(".")) from error
            except ValueError as error:
                raise row.bad(str(error)) from error

    async def _message(self, row: Row, originals: dict[Position, Record]) -> PartitionedMessage:
        new = row.value
        key = row.value.key
        if resending.has_views(new):
            self._remark(await resending.apply_edits(new, self._name, self._codec), row.line)
        message = message_from_json(new)
        to_row(message, 0)
        needs_new_partition = self._repartition or new.key is not key
        partition = None if needs_new_partition else await self._partition(row, originals)
        return PartitionedMessage(
            message.key, message.payload, message.headers, message.timestamp, partition
        )

    async def _partition(self, row: Row, originals: dict[Position, Record]) -> int | None:
        new = row.value
        key = bytes_of(row.value.key)
        partition = await self._partitions.of(new)
        if partition is None:
            return None
        if partition >= self._count:
            if new.topic is None and new.offset is None:
                raise Misuse(f"{self._name} has the partitions 0 to {self._count - 1}.")
            self._remark([NO_PARTITION], row.line)
            return partition % self._count if key is None else None
        if self._count == 1 or (key is not None and partition == self._target.partition_for(key)):
            return partition
        if key is not None and partition in (
            self._target.partition_for(key, n) for n in self._target.partition_counts
        ):
            return None  # it is from before a growth, which has moved its key
        if self._is_delayed:
            self._remark([DELAYED], row.line)
        if self._is_delayed or key is None or new.offset is None:
            return partition
        if (key, partition) not in self._stays:
            original = originals.get(self._position(new))
            if original is None:
                self._remark([UNVERIFIED], row.line)
            self._stays[key, partition] = not (original and await self._has_new_key(new, original))
        return partition if self._stays[key, partition] else None

    async def _may_have_edited_key(self, new: NewMessage) -> bool:
        key = bytes_of(new.key)
        if key is None or new.offset is None or self._repartition or self._is_delayed:
            return False
        partition = await self._partitions.of(new)
        is_usual = partition in (None, self._target.partition_for(key))
        return not is_usual and (key, partition) not in self._stays

    async def _has_new_key(self, new: NewMessage, original: Record) -> bool:
        """If instead its partition was edited, another partition has it at this offset."""
        _, key, value, _ = row_of(new, 0)
        if key == original.key or value == original.value:
            return key != original.key
        topic, _, offset = self._position(new)
        others = await self._read([(topic, number, offset) for number in self._offsets[topic]])
        return not any((other.key, other.value) == (key, value) for other in others.values())

    def _position(self, new: NewMessage) -> Position:
        return new.topic or self._name, new.partition or 0, new.offset or 0

    async def _read(self, positions: list[Position]) -> dict[Position, Record]:
        found: dict[Position, Record] = {}
        for name in dict.fromkeys(position[0] for position in positions):
            if (info := await self._partitions.topic(name)) is None:
                continue
            with suppress(Forbidden):
                if name not in self._offsets:
                    ends = await list_offsets(self._cluster, name, self._deadline())
                    self._offsets[name] = {
                        n: range(end.log_start, end.high_watermark) for n, end in ends.items()
                    }
                had = self._offsets[name]
                wanted = [(n, at) for of, n, at in positions if of == name and at in had.get(n, ())]
                records = await records_at(self._cluster, info, wanted, self._deadline)
                found |= {(name, *position): record for position, record in records.items()}
        return found
