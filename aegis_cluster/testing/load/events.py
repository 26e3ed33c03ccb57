"""Writes streams of events during a simulation, so that scavenging runs while faults happen.

The idea: each stream has one writer, which repeats its last call until it knows the outcome. So it
knows every event of the stream, and which of them are hidden. All others must be in the files of
every replica, byte for byte, even after scavenging.

The rule it protects: the check reads only frames, and does not ask the cluster which events are
hidden."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.event.model import Event
from aegis_cluster.event.store import EventStore
from aegis_cluster.testing.load.clients import RETRY_S, Client
from aegis_cluster.wire.batch import batch_header, decode_batch
from aegis_cluster.wire.event_frames import decode_annotation
from aegis_cluster.wire.frame import FrameKind, decode_header, frame_annotation, frame_payload

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

EVENTS: Final = "events"
"""The topic of the events."""
EVENTS_KEPT: Final = 5
"""The number of events that the stream with a limit shows."""
EVENT_BYTES_MAX: Final = 400


@dataclass(slots=True)
class Stream:
    """The events of one stream, as its only writer knows them."""

    name: str
    values: list[bytes] = field(default_factory=list)
    """The data of each event, by version."""
    deleted_to: int = 0
    """The number of events that the stream had when it was last deleted."""
    at_most: int | None = None
    """The number of newest events that the stream shows; None for all."""

    @property
    def first_shown(self) -> int:
        """The lowest version that must still exist."""
        bound = 0 if self.at_most is None else len(self.values) - self.at_most
        return max(self.deleted_to, bound)


class EventWriter(Client):
    """Writes three streams: one keeps everything, one has a limit, and one is deleted at times."""

    def __init__(self, **rest: Any) -> None:
        self.kept = Stream("kept")
        self.short = Stream("short")
        self.gone = Stream("gone")
        self.stopping = False
        self._ids = 0
        self._writing = len(self.streams)
        super().__init__(**rest)

    @property
    def streams(self) -> tuple[Stream, ...]:
        return self.kept, self.short, self.gone

    def has_stopped(self) -> bool:
        """Whether the outcome of every call is known."""
        return not self._writing

    async def work(self, engine: StreamingEngine) -> None:
        store = EventStore(engine, EVENTS, partitions=1)
        await asyncio.gather(*(self._write(store, stream) for stream in self.streams))

    async def _write(self, store: EventStore, stream: Stream) -> None:
        if stream is self.short:
            await answered(lambda: store.configure(stream.name, max_count=EVENTS_KEPT, timeout=1))
            stream.at_most = EVENTS_KEPT
        while not self.stopping:
            if stream is self.gone and stream.values and self._rng.random() < 0.1:
                await answered(lambda: store.delete(stream.name, timeout=1))
                stream.deleted_to = len(stream.values)
            values = [self._value(stream) for _ in range(self._rng.choice((1, 3, 8)))]
            events = [Event("written", value) for value in values]
            await answered(lambda events=events: store.append(stream.name, events, timeout=1))  # type: ignore[misc]
            stream.values += values
            await asyncio.sleep(self._rng.uniform(0.005, 0.06))
        self._writing -= 1

    def _value(self, stream: Stream) -> bytes:
        self._ids += 1
        return b"%s %d " % (stream.name.encode(), self._ids) + bytes(
            self._rng.randrange(EVENT_BYTES_MAX)
        )


async def answered(call: Callable[[], Awaitable[object]]) -> None:
    """Repeat a call until it is acknowledged. Events with the same ids are stored only once."""
    while True:
        try:
            await call()
        except AegisError:
            await asyncio.sleep(RETRY_S)
        else:
            return


def stored_events(log: Sequence[tuple[int, int, bytes]]) -> dict[tuple[str, int], bytes]:
    """(stream, version) -> value of every event in a log, whose entries are (index, term,
    frame)."""
    events: dict[tuple[str, int], bytes] = {}
    for _, _, frame in log:
        header = decode_header(frame)
        if header.kind is not FrameKind.DATA:
            continue
        payload = frame_payload(frame, header)
        versions = [
            (span.stream, span.first + number)
            for span in decode_annotation(frame_annotation(frame, header))
            for number in range(span.count)
        ]
        base_offset = batch_header(payload).base_offset
        for record in decode_batch(payload):
            events[versions[record.offset - base_offset]] = record.value or b""
    return events


def lost_event(
    streams: Sequence[Stream], logs: Mapping[str, Mapping[tuple[str, int], bytes]]
) -> Iterator[str]:
    """Check that every replica has all events that a stream shows, with the data that was written.

    logs: the `stored_events` of each replica.
    """
    for who, there in sorted(logs.items()):
        for stream in streams:
            for version, value in enumerate(stream.values):
                stored = there.get((stream.name, version))
                if stored is None and version >= stream.first_shown:
                    yield f"{who} has lost event {version} of stream {stream.name!r}"
                elif stored not in (None, value):
                    yield f"{who} has another event {version} of stream {stream.name!r}"
