"""Finds the stored messages of a topic that meet conditions, by reading it in the client.

The rule it protects: a search sees every message that was committed before it began, also those
that cannot be decoded, which it takes as bytes.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncGenerator, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import parse_duration
from aegis_cluster.client.message import (
    RESERVED_HEADERS,
    Offset,
    ReceivedMessage,
    from_ms,
    from_record,
    now_ms,
    offset_in,
    to_ms,
)
from aegis_cluster.client.read.comparisons import values_at
from aegis_cluster.client.read.conditions import Conditions as Conditions
from aegis_cluster.client.read.conditions import as_json
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import await_stable_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Span
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import StartAt
    from aegis_cluster.client.read.scan import OnProgress, Ranges
    from aegis_cluster.wire.records import Record

type Since = StartAt | Span
"""A position, a time, or how long ago."""

_AGE: Final = attrgetter("timestamp", "partition", "offset")
_WINDOW_MIN: Final = 64
_LIKE_A_TIME: Final = 19700101


class Decoder(Protocol):
    """Gives the values of keys and payloads that name a schema of the registry."""

    async def decoded(self, message: ReceivedMessage, /) -> ReceivedMessage: ...
    async def typed(self, message: ReceivedMessage, /) -> Any: ...


class FoundMessage(ReceivedMessage):
    """A message of `find`, whose key and payload the schema registry has decoded if they name a
    schema.

    stored: the message as it is in the topic, to publish it again.
    """

    __slots__ = ("stored",)

    def __init__(self, stored: ReceivedMessage, shown: ReceivedMessage) -> None:
        super().__init__(*shown._init_arguments())  # noqa: SLF001
        self.stored = stored


async def is_match(
    conditions: Conditions, decoder: Decoder, stored: ReceivedMessage, shown: ReceivedMessage
) -> bool:
    """Compare the fields of a message in their declared types."""
    typed = payload = stored.payload
    if conditions.fields:
        typed = exact_json.typed(payload)
        if typed is payload:
            typed = await decoder.typed(stored)
    return conditions.matches(shown, stored, None if typed is payload else typed)


def in_order(messages: Iterable[FoundMessage]) -> list[FoundMessage]:
    """Sort by timestamp, but in the order of each partition, which is the history of its keys."""
    rows = groupby(sorted(messages, key=attrgetter("partition", "offset")), attrgetter("partition"))
    return list(heapq.merge(*(list(some) for _, some in rows), key=_AGE))


@dataclass(frozen=True, slots=True)
class Search:
    """One search.

    until_ms: only earlier timestamps.
    offset: only this one.
    """

    topic: str
    conditions: Conditions = field(default_factory=Conditions)
    start: Offset = Offset.EARLIEST
    until_ms: int | None = None
    partition: int | None = None
    offset: int | None = None
    last: int | None = None


def search_of(
    topic: str,
    conditions: Conditions,
    *,
    start: Since,
    until: datetime | Span | None,
    partition: int | None,
    offset: int | None,
    last: int | None,
) -> Search:
    """The search with a program's arguments. Raises `Misuse`."""

    def number(value: int | None, what: str, least: int) -> int | None:
        return None if value is None else arguments.integer(value, what, least=least)

    return Search(
        arguments.name(topic),
        conditions,
        start_of(start),
        None if until is None else to_ms(parse_time(until, "until")),
        number(partition, "partition", 0),
        number(offset, "offset", 0),
        number(last, "last", 1),
    )


def start_of(start: Any) -> Offset:
    """Convert a `Since`. Raises `Misuse`."""
    is_position = isinstance(start, Offset) or start in ("earliest", "latest")
    return Offset.of(start if is_position else parse_time(start, "start"))


def parse_time(given: object, what: str) -> datetime:
    """A time, or the one that is so long ago. Raises `Misuse`."""
    if isinstance(given, datetime):
        return given
    try:
        return from_ms(max(0, now_ms() - parse_duration(given)))
    except ValueError:
        hint = 'give a datetime with a time zone, or how long ago, such as "1h"'
        raise Misuse(f"{what} is {given!r:.60}; {hint}.") from None


def time_from_text(text: str, what: str) -> datetime:
    """Read a time that somebody has typed: in ISO 8601, where no zone means UTC, or as how long
    ago it was. Raises `Misuse`."""
    # A Unix time may look like a day and an hour.
    if not text.isdecimal() or len(text) == len("20260131"):
        with suppress(ValueError):
            time = datetime.fromisoformat(text)
            return time if time.tzinfo else time.replace(tzinfo=UTC)
    return parse_time(text, what)


class Searcher:
    """Runs a search once.

    deadline: that of the next answer of a node.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        search: Search,
        decoder: Decoder,
        deadline: Callable[[], float],
        on_progress: OnProgress | None = None,
    ) -> None:
        self._cluster = cluster
        self._search = search
        self._decoder = decoder
        self._deadline = deadline
        self._on_progress = on_progress
        self._read = 0
        self._examples: dict[str, Any] = {}
        self.ranges: Ranges = {}
        """The offsets in which it searches."""

    async def run(self) -> AsyncGenerator[FoundMessage]:
        """Yield the matches. Raises `TopicNotFound`, `RequestTimeout`, `CorruptRecord`,
        `Misuse`."""
        self.ranges = await self._ranges()
        if self._search.last is not None:
            for message in await self._newest(self._search.last):
                yield message
            return
        async with aclosing(self._matches(self.ranges)) as matches:
            async for message in matches:
                yield message

    async def _ranges(self) -> Ranges:
        search = self._search
        time_ms = search.start.time_ms
        await self._cluster.refresh_partitions(search.topic, self._deadline())
        offsets = await await_stable_offsets(
            self._cluster, search.topic, self._deadline(), time_ms=time_ms
        )
        if search.partition is not None:
            if search.partition not in offsets:
                raise Misuse(
                    f"{search.topic} has no partition {search.partition}; its last one is"
                    f" {len(offsets) - 1}."
                )
            offsets = {search.partition: offsets[search.partition]}
        ranges = {}
        for number, bounds in offsets.items():
            end = bounds.last_stable_offset
            first = max(bounds.log_start, offset_in(bounds, search.start, end))
            if search.offset is not None:
                first = max(first, search.offset)
                end = min(end, search.offset + 1)
            ranges[number] = range(first, end)
        return ranges

    async def _newest(self, count: int) -> list[FoundMessage]:
        """The newest by timestamp among the last matches of each partition; see `in_order`.

        It reads backwards, in growing windows. To find an earlier message with a later timestamp,
        it would have to read the whole topic.
        """
        kept: dict[int, list[FoundMessage]] = {number: [] for number in self.ranges}
        unread = dict(self.ranges)
        width = max(count, _WINDOW_MIN)
        while unread := {n: rest for n, rest in unread.items() if rest and len(kept[n]) < count}:
            earlier: dict[int, list[FoundMessage]] = {number: [] for number in unread}
            async for message in self._matches({n: rest[-width:] for n, rest in unread.items()}):
                matches = earlier[message.partition]
                matches.append(message)
                if len(matches) > 2 * count:
                    del matches[:count]
            kept |= {n: (matches + kept[n])[-count:] for n, matches in earlier.items()}
            unread = {n: rest[:-width] for n, rest in unread.items()}
            width = 4 * width
        return in_order(
            heapq.nlargest(count, (match for some in kept.values() for match in some), _AGE)
        )

    async def _matches(self, ranges: Ranges) -> AsyncGenerator[FoundMessage]:
        search = self._search
        total = sum(map(len, self.ranges.values()))
        info = await self._cluster.topic(search.topic, self._deadline())
        chunks = scan(
            self._cluster, info, ranges, self._deadline, Fetcher.next_batches, allows_gaps=True
        )
        async with aclosing(chunks):
            async for partition, offsets, batches in chunks:
                for batch in batches:
                    for record, stored in self._candidates(partition, offsets, batch.records()):
                        if found := await self._match(record, stored):
                            yield found
                    await self._after_batch()
                self._read += len(offsets)
                if self._on_progress is not None:
                    await call(discard_result, self._on_progress, self._read, total)

    async def _after_batch(self) -> None:
        """A server lets its other requests run here."""

    def _candidates(
        self, partition: int, offsets: range, records: Iterable[Record]
    ) -> Iterator[tuple[Record, ReceivedMessage]]:
        topic = self._search.topic
        may_match = self._search.conditions.may_match
        with exact_json.exact_numbers():
            exactly = copy_context().run  # the caller of a generator would share its block
        for record in records:
            if record.offset in offsets and self._is_in_time(record) and may_match(record):
                yield record, exactly(message_of, topic, partition, record)

    async def _match(self, record: Record, stored: ReceivedMessage) -> FoundMessage | None:
        conditions = self._search.conditions
        shown = await self._decoder.decoded(stored)
        for path in conditions.fields:
            if path not in self._examples and (values := values_at(as_json(shown.payload), path)):
                self._examples[path] = values[0]
        if not await is_match(conditions, self._decoder, stored, shown):
            return None
        found = FoundMessage(stored, shown)
        if not (exact_json.keeps_digits() or isinstance(stored.payload, bytes)):
            # Applications get the payload as their other readers do.
            found._payload = message_of(stored.topic, stored.partition, record).payload  # noqa: SLF001
        return found

    def remarks(self) -> list[str]:
        """For a search that has found nothing, what distinguishes a mistyped field from an absent
        value."""
        return [
            f"The field {path!r:.80} has values such as {self._examples[path]!r:.80}."
            if path in self._examples
            else f"No message that was read has the field {path!r:.80}."
            for path in self._search.conditions.fields
        ]

    async def check_start(self) -> None:
        """Raise `Misuse` if a person has typed an offset that is rather a date or a Unix time."""
        start = self._search.start
        if start.time_ms is None and start.number >= _LIKE_A_TIME:
            ends = [offsets.stop for offsets in (await self._ranges()).values()]
            if start.number > max(ends):
                raise Misuse(
                    f"{self._search.topic} ends at the offset {max(ends)}, before {start.number}."
                    " Write a time as 2026-01-31T12:00:00Z, or 1h for an hour ago."
                )

    def _is_in_time(self, record: Record) -> bool:
        first = self._search.start.time_ms
        until = self._search.until_ms
        time_ms = record.timestamp_ms
        return (first is None or time_ms >= first) and (until is None or time_ms < until)


def message_of(topic: str, partition: int, record: Record) -> ReceivedMessage:
    """Decode a record. If its headers are wrong about it, its bytes are all that is known."""
    try:
        return from_record(topic, partition, record)
    except CorruptRecord:
        headers = [header for header in record.headers if header[0] not in RESERVED_HEADERS]
        return from_record(topic, partition, record._replace(headers=headers))
