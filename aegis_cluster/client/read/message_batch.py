"""Fetched batches of one partition, which are delivered as columns or message by message.

Records are decoded only when the program asks for them. So a batch that is delivered as columns is
never turned into messages, and a damaged record is reported with its offset.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import compress, groupby, islice, repeat
from operator import length_hint
from typing import TYPE_CHECKING, Final, Generic

from aegis_cluster.basics.payload_types import ModelT
from aegis_cluster.client.message import EPOCH, ReceivedMessage, from_columns, to_ms
from aegis_cluster.errors import Corruption, CorruptRecord
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.payload import decode_key, decode_keys, decode_payload, decode_payloads
from aegis_cluster.wire.records import RecordColumns

if TYPE_CHECKING:
    from aegis_cluster.client.message import Redelivery
    from aegis_cluster.client.read.typed import TypedDecoder
    from aegis_cluster.ids import TopicPartition

UNDECODED: Final = frozenset(["\0"])
"""Stands for the fields of a reader that decodes the stored values by itself."""


class MessageBatch(Generic[ModelT]):
    """Consecutive messages of one partition, as lists of equal length.

    All lists except `values` are created on first use.

    columns: the source of the lists that are None.
    """

    __slots__ = ("_columns", "_keys", "_offsets", "_timestamps", "partition", "topic", "values")

    def __init__(
        self,
        topic: str,
        partition: int,
        offsets: list[int] | None,
        timestamps: list[int] | None,
        keys: list[str | bytes | None] | None,
        values: list[ModelT],
        columns: RecordColumns | None = None,
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.values = values
        self._offsets = offsets
        self._timestamps = timestamps
        self._keys = keys
        self._columns = RecordColumns.of(()) if columns is None else columns

    def __repr__(self) -> str:
        return f"<MessageBatch of {len(self)} from {self.topic}/{self.partition}>"

    def __len__(self) -> int:
        return len(self.values)

    @property
    def offsets(self) -> list[int]:
        """The offsets, in rising order. Gaps are possible."""
        if self._offsets is None:
            self._offsets = list(self._columns.offsets)
        return self._offsets

    @property
    def columns(self) -> RecordColumns:
        """The records as they are stored, with their headers."""
        return self._columns

    @property
    def timestamps(self) -> list[int]:
        """The timestamps, in milliseconds since 1970."""
        if self._timestamps is None:
            self._timestamps = list(self._columns.timestamps)
        return self._timestamps

    @property
    def keys(self) -> list[str | bytes | None]:
        """The keys, as they were published."""
        if self._keys is None:
            self._keys = decode_keys(self._columns.keys, [()] * len(self._columns))
        return self._keys


class Block:
    """Messages of one partition that wait for the program: a fetched batch, or one message that was
    given back."""

    __slots__ = ("_left", "columns", "given_back", "messages", "partition", "typed")

    def __init__(
        self,
        partition: TopicPartition,
        columns: RecordColumns,
        typed: TypedDecoder | None = None,
        given_back: ReceivedMessage | None = None,
    ) -> None:
        self.partition = partition
        self.columns = columns
        self.typed = typed
        self.given_back = given_back
        self.messages: Iterator[ReceivedMessage] | None = None
        """The messages from `at` on. Each takes an item of `_left`, which counts them in C."""
        self._left = repeat(True, len(columns.offsets))

    @property
    def at(self) -> int:
        """The number of records that were delivered."""
        return len(self.columns.offsets) - length_hint(self._left)

    @at.setter
    def at(self, at: int) -> None:
        self._left = repeat(True, len(self.columns) - at)
        self.messages = None

    @classmethod
    def of(cls, partition: TopicPartition, message: ReceivedMessage) -> Block:
        """A block for a message that was given back."""
        columns = RecordColumns([message.offset], [0], [None], [None], None)
        return cls(partition, columns, given_back=message)

    def again(self, offsets: Container[int]) -> list[Block]:
        """New blocks for the delivered records with these offsets. They are decoded again, because
        the program may have changed their payloads."""
        blocks = []
        end = 0
        for is_wanted, row in groupby(self.columns.offsets[: self.at], offsets.__contains__):
            start = end
            end += len(list(row))
            if is_wanted:
                columns = self.columns.part(start, end)
                blocks.append(Block(self.partition, columns, self.typed, self.given_back))
        return blocks

    @property
    def next_offset(self) -> int:
        """The offset of the next message. The block must not be empty."""
        return self.columns.offsets[self.at]

    @property
    def position(self) -> int | None:
        """The offset of the next message, or None if the block is empty, even while another thread
        takes messages."""
        at = self.at
        return self.columns.offsets[at] if at < len(self.columns) else None

    def stop(self) -> None:
        """End `messages` for another thread. Counting the rest uses it up in the same step, so each
        message is either counted as delivered, or not delivered."""
        self.at = len(self.columns) - sum(self._left)

    def next_message(
        self, source: Redelivery, kind: type[ReceivedMessage] = ReceivedMessage
    ) -> ReceivedMessage | None:
        """The next message; None at the end. Raises `CorruptRecord` at a damaged record, each
        time.

        kind: the class of the messages that the codec makes.
        """
        if self.messages is None:
            self.messages = compress(self._decoded(source, kind), self._left)
        try:
            return next(self.messages, None)
        except BaseException as error:
            self.messages = None  # the iterator has passed the record
            if not isinstance(error, Corruption):
                raise
            raise undecodable(self.partition, self.columns.offsets[self.at], error) from error

    def _decoded(
        self, source: Redelivery, kind: type[ReceivedMessage]
    ) -> Iterable[ReceivedMessage]:
        if self.given_back is not None:
            return (self.given_back,)
        if self.typed is None:
            return from_columns(*self.partition, self.columns, source, self.at, kind)
        if self.typed.filter is None:
            decoders = self.typed.decoders(self.partition.topic)
            return from_columns(*self.partition, self.columns, source, self.at, kind, decoders)
        records = self.columns.records_from(self.at)
        return map(partial(self.typed.message, *self.partition, source=source), records)

    def more_messages(self, limit: int) -> list[ReceivedMessage]:
        """Up to `limit` messages after `next_message`. They end before one that fails, whose error
        the next call of that method raises."""
        messages: list[ReceivedMessage] = []
        try:
            messages += islice(self.messages or (), limit)
        except BaseException as error:
            self.messages = None
            if not isinstance(error, Exception):  # the others come again
                raise
        return messages

    def take_rest(
        self, below: int | None = None, fields: frozenset[str] | None = None
    ) -> MessageBatch:
        """Return the rest as columns, up to a damaged record.

        below: only messages below this offset.
        fields: the only fields of JSON payloads that the caller reads; None: all.

        Raises `CorruptRecord` if the first is damaged.
        """
        columns = self.columns
        if self.at or below is not None:
            end = len(columns) if below is None else bisect_left(columns.offsets, below)
            columns = columns.part(self.at, end)
        if self.given_back is not None and len(columns):
            message = self.given_back
            times = [to_ms(message.timestamp or EPOCH)]
            batch = MessageBatch(
                *self.partition, [message.offset], times, [message.key], [message.payload]
            )
        elif self.typed is not None:
            batch = _typed_batch(self.partition, columns, self.typed)
        else:
            batch = _as_batch(self.partition, columns, fields)
        self.at += len(batch)
        return batch

    @property
    def is_empty(self) -> bool:
        """Whether all records were delivered."""
        return not length_hint(self._left)


def _as_batch(
    partition: TopicPartition, columns: RecordColumns, fields: frozenset[str] | None
) -> MessageBatch:
    if not columns.has_headers:
        return MessageBatch(*partition, None, None, None, list(columns.values), columns)
    try:
        return _decoded_batch(partition, columns, fields)
    except Corruption:
        return _decoded_batch(partition, columns.part(0, _good(partition, columns)))


def _typed_batch(
    partition: TopicPartition, columns: RecordColumns, typed: TypedDecoder
) -> MessageBatch:
    with suppress(Corruption):  # the loop below finds the record
        decoders = typed.decoders(partition.topic)
        payloads = codec.decoded_payloads(columns.values, columns.headers, decoders)
        names = decode_keys(columns.keys, columns.headers)
        return MessageBatch(*partition, None, None, names, payloads, columns)
    keys: list[str | bytes | None] = []
    values = []
    try:
        for key, value, headers in zip(columns.keys, columns.values, columns.headers, strict=True):
            keys.append(decode_key(key, headers))
            values.append(typed.schemas.decode(typed.model, partition.topic, value, headers))
    except Corruption as error:
        if not values:
            raise undecodable(partition, columns.offsets[0], error) from error
        keys, columns = keys[: len(values)], columns.part(0, len(values))
    return MessageBatch(*partition, None, None, keys, values, columns)


def _decoded_batch(
    partition: TopicPartition, columns: RecordColumns, fields: frozenset[str] | None = None
) -> MessageBatch:
    values = columns.values
    if fields is not UNDECODED:
        values = decode_payloads(values, columns.headers, fields)
    keys = decode_keys(columns.keys, columns.headers)
    return MessageBatch(*partition, None, None, keys, values, columns)


def _good(partition: TopicPartition, columns: RecordColumns) -> int:
    """The number of records before the first damaged one."""
    for count, record in enumerate(columns.records()):
        try:
            decode_key(record.key, record.headers)
            decode_payload(record.value, record.headers)
        except Corruption as error:
            if count:
                return count
            raise undecodable(partition, record.offset, error) from error
    return len(columns)


def undecodable(partition: TopicPartition, offset: int, error: Corruption) -> CorruptRecord:
    """The error for a damaged record."""
    return CorruptRecord(
        f"The message at offset {offset} of {partition} cannot be decoded: {error}.",
        topic=partition.topic,
        partition=partition.partition,
        offset=offset,
    )
