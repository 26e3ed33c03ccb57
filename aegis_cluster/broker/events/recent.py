"""A leader's cache of recent spans, for reading active event streams without the index.

The rule it protects: cached spans last for one term, in which the last append that got a version is
the one that has it. So the span of an aborted transaction is replaced before anybody asks for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.indexer import StreamFrames
from aegis_cluster.broker.events.stream_index import VersionSpan
from aegis_cluster.ids import LogIndex
from aegis_cluster.wire.event_frames import EVENT_ID_BYTES

if TYPE_CHECKING:
    from aegis_cluster.broker.events.indexer import Frames, VersionRange
    from aegis_cluster.wire.event_frames import StreamEvents

SPANS_PER_READ: Final = 256
"""Longer reads go to the helper thread, so that they do not hold up the shard."""


class RecentSpans:
    """The spans that a leader has appended or read last, by stream and first version."""

    def __init__(self, at_most: int) -> None:
        self._at_most = at_most
        self._spans: dict[tuple[str, int], VersionSpan] = {}

    def appended(self, numbered: Sequence[StreamEvents], frame: int, offset: int) -> None:
        spans = []
        for stream, first, ids, _ in numbered:
            if count := len(ids) // EVENT_ID_BYTES:
                spans.append(VersionSpan(stream, first, count, frame, offset))
                offset += count
        self.add(spans)

    def add(self, spans: Sequence[VersionSpan]) -> None:
        if len(self._spans) >= self._at_most:
            self._spans = dict(list(self._spans.items())[-self._at_most // 2 :])
        for span in spans[:SPANS_PER_READ]:
            self._spans[span.stream, span.first] = span

    def find(self, frames: Frames, wanted: VersionRange) -> StreamFrames | None:
        """Return all wanted versions; None unless their spans and frames are in memory."""
        spans: list[VersionSpan] = []
        version = wanted.low
        log = frames.log
        while version <= wanted.high:
            span = self._spans.get((wanted.stream, version))
            if span is None or wanted.not_before_ms or len(spans) == SPANS_PER_READ:
                return None
            if span.frame not in frames.taken:
                at = LogIndex(span.frame)
                cached = log.read_cached(at, at, 1) if at >= log.first_index else None
                if cached is None or cached.may_have_gaps or frames.bytes_left <= 0:
                    return None
                frames.take(at, cached.data)
            spans.append(span)
            version += span.count
        return StreamFrames(spans[::-1] if wanted.backwards else spans, True)
