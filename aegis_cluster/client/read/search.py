"""Finds the stored messages of a topic that meet conditions, by reading it in the client.

The rule it protects: a search sees every message that was committed before it began, also those
that cannot be decoded, which it takes as bytes.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias

from aegis_cluster.basics import arguments
from aegis_cluster.basics.quantities import parse_duration
from aegis_cluster.client.message import (
    RESERVED_HEADERS,
    Offset,
    ReceivedMessage,
    from_ms,
    from_record,
    header_from,
    now_ms,
    offset_in,
    to_ms,
)
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.errors import CorruptRecord, Misuse

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterator, Sequence

    from aegis_cluster.basics.quantities import Span
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.message import StartAt
    from aegis_cluster.client.read.scan import OnProgress, Ranges
    from aegis_cluster.wire.records import Record

Since: TypeAlias = "StartAt | Span"
"""A position, a time, or how long ago."""

_AGE: Final = attrgetter("timestamp", "partition", "offset")
_WINDOW_MIN: Final = 64


class Decoder(Protocol):
    """Gives the values of keys and payloads that name a schema of the registry."""

    async def decoded(self, message: ReceivedMessage, /) -> ReceivedMessage: ...


class FoundMessage(ReceivedMessage):
    """A message of `find`, whose key and payload the schema registry has decoded if they name a
    schema. stored: the message as it is in the topic, to publish it again."""

    __slots__ = ("stored",)

    def __init__(self, stored: ReceivedMessage, shown: ReceivedMessage) -> None:
        super().__init__(*shown._made_of())
        self.stored = stored


@dataclass(frozen=True, slots=True)
class Conditions:
    """What a message has to have; see `StreamingEngine.find`. Raises `Misuse`."""

    key: str | bytes | None = None
    headers: Mapping[str, str | bytes | None] = field(default_factory=dict)
    text: str | None = None
    fields: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not isinstance(self.key, str | bytes | None):
            raise Misuse(f"key is {self.key!r:.60}; give str or bytes.")
        if self.text is not None:
            arguments.instance(self.text, str, "text", "give the text to look for")
        for what, given in (("headers", self.headers), ("fields", self.fields)):
            arguments.instance(given, Mapping, what, "give a mapping of names to values")
            for name in given:
                arguments.instance(name, str, f"A name in {what}", "give text")
        if not all(isinstance(value, str | bytes | None) for value in self.headers.values()):
            raise Misuse("The values of headers are str, bytes, or None for any value.")

    def matches(self, message: ReceivedMessage) -> bool:
        if self.key is not None and not _is_same(message.key, self.key):
            return False
        for name, wanted in self.headers.items():
            value = message.headers.get(name)
            if value is None or not (wanted is None or _is_same(value, wanted)):
                return False
        if self.text is None and not self.fields:
            return True
        payload = _as_json(message.payload)
        for path, wanted in self.fields.items():
            if not any(_is_same(value, wanted) for value in _at(payload, path)):
                return False
        if self.text is None:
            return True
        wanted = self.text.casefold()
        parts = (message.key, payload, dict(message.headers))
        return any(wanted in text.casefold() for text in _texts(parts))


def _as_json(payload: Any) -> Any:
    """Kafka's clients do not say that their bytes are JSON."""
    if isinstance(payload, bytes | str):
        with suppress(ValueError, RecursionError):
            if isinstance(value := json.loads(payload), dict | list):
                return value
    return payload


def _is_same(value: Any, wanted: Any) -> bool:
    """Text also stands for its bytes, and for the number, truth value or null that it spells."""
    if isinstance(wanted, bytes):
        wanted = header_from(wanted)
    if isinstance(value, bytes) and value:
        value = header_from(value)
    if isinstance(wanted, str) and not isinstance(value, str):
        if value == b"":
            return not wanted
        try:
            wanted = json.loads(wanted)
        except (ValueError, RecursionError):
            return False
    return bool(value == wanted) and isinstance(value, bool) == isinstance(wanted, bool)


def _at(payload: Any, path: str) -> Iterator[Any]:
    """The values at a path such as "lines.sku". A list stands for itself and for each item."""
    ahead: list[tuple[Any, str | None]] = [(payload, path)]
    while ahead:
        value, rest = ahead.pop()
        if rest is None:
            yield value
        if isinstance(value, list):
            ahead += [(item, rest) for item in value]
        elif isinstance(value, dict) and rest is not None:
            for name, inner in value.items():  # a name may have dots itself
                if rest == name:
                    ahead.append((inner, None))
                elif rest.startswith(f"{name}."):
                    ahead.append((inner, rest[len(name) + 1 :]))


def _texts(parts: Sequence[Any]) -> Iterator[str]:
    """All names and values, as text."""
    ahead = [part for part in parts if part is not None]
    while ahead:
        value = ahead.pop()
        if isinstance(value, dict):
            ahead += [*value, *value.values()]
        elif isinstance(value, list):
            ahead += value
        elif isinstance(value, bytes):
            yield value.decode(errors="replace")
        else:
            yield value if isinstance(value, str) else json.dumps(value)


@dataclass(frozen=True, slots=True)
class Search:
    """One search. until_ms: only earlier timestamps. offset: only this one."""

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
        return None if value is None else arguments.whole(value, what, least=least)

    return Search(
        arguments.name(topic),
        conditions,
        start_of(start),
        None if until is None else to_ms(moment(until, "until")),
        number(partition, "partition", 0),
        number(offset, "offset", 0),
        number(last, "last", 1),
    )


def start_of(start: Any) -> Offset:
    """Convert a `Since`. Raises `Misuse`."""
    is_position = isinstance(start, Offset) or start in ("earliest", "latest")
    return Offset.of(start if is_position else moment(start, "start"))


def moment(given: object, what: str) -> datetime:
    """A time, or the one that is so long ago. Raises `Misuse`."""
    if isinstance(given, datetime):
        return given
    try:
        return from_ms(max(0, now_ms() - parse_duration(given)))
    except ValueError:
        hint = 'give a datetime with a time zone, or how long ago, such as "1h"'
        raise Misuse(f"{what} is {given!r:.60}; {hint}.") from None


class Searcher:
    """Runs a search once. deadline: that of the next answer of a node."""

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
        self.ranges: Ranges = {}
        """The offsets in which it searches."""

    async def run(self) -> AsyncGenerator[FoundMessage]:
        """Raises `TopicNotFound`, `RequestTimeout`, `CorruptRecord`, `Misuse`."""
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
        await self._cluster.look_again(search.topic, self._deadline())
        offsets = await list_offsets(self._cluster, search.topic, self._deadline(), time_ms=time_ms)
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
                first, end = max(first, search.offset), min(end, search.offset + 1)
            ranges[number] = range(first, end)
        return ranges

    async def _newest(self, count: int) -> list[FoundMessage]:
        """The newest by timestamp among the last matches of each partition, oldest first.

        It reads backwards, in growing windows. To find an earlier message with a later timestamp,
        it would have to read the whole topic.
        """
        kept: dict[int, list[FoundMessage]] = {number: [] for number in self.ranges}
        unread, width = dict(self.ranges), max(count, _WINDOW_MIN)
        while unread := {n: rest for n, rest in unread.items() if rest and len(kept[n]) < count}:
            earlier: dict[int, list[FoundMessage]] = {number: [] for number in unread}
            async for message in self._matches({n: rest[-width:] for n, rest in unread.items()}):
                matches = earlier[message.partition]
                matches.append(message)
                if len(matches) > 2 * count:
                    del matches[:count]
            kept |= {n: (matches + kept[n])[-count:] for n, matches in earlier.items()}
            unread, width = {n: rest[:-width] for n, rest in unread.items()}, 4 * width
        return sorted((message for some in kept.values() for message in some), key=_AGE)[-count:]

    async def _matches(self, ranges: Ranges) -> AsyncGenerator[FoundMessage]:
        search, total = self._search, sum(map(len, self.ranges.values()))
        info = await self._cluster.topic(search.topic, self._deadline())
        pieces = scan(self._cluster, info, ranges, self._deadline, Fetcher.next_batches)
        async with aclosing(pieces):
            async for partition, offsets, batches in pieces:
                for batch in batches:
                    for record in batch.records():
                        if record.offset in offsets and self._is_in_time(record):
                            stored = message_of(search.topic, partition, record)
                            shown = await self._decoder.decoded(stored)
                            if search.conditions.matches(shown):
                                yield FoundMessage(stored, shown)
                self._read += len(offsets)
                if self._on_progress is not None:
                    self._on_progress(self._read, total)

    def _is_in_time(self, record: Record) -> bool:
        first, until = self._search.start.time_ms, self._search.until_ms
        time_ms = record.timestamp_ms
        return (first is None or time_ms >= first) and (until is None or time_ms < until)


def message_of(topic: str, partition: int, record: Record) -> ReceivedMessage:
    """If its headers are wrong about it, its bytes are all that is known."""
    try:
        return from_record(topic, partition, record)
    except CorruptRecord:
        headers = [header for header in record.headers if header[0] not in RESERVED_HEADERS]
        return from_record(topic, partition, record._replace(headers=headers))
