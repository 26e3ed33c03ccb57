"""Finds what a fetch of librdkafka changes, without decoding the rest.

The idea: librdkafka has no fetch sessions. It names all its partitions each time, in the same order
but from another one on. So long spans of a request have the bytes of an earlier one, which takes a
few comparisons of memory to see. A row is the entry of one partition, and a run is the entry of a
topic with its rows.

The rule it protects: a request counts as a change only if it names each partition of the earlier
one exactly once, and agrees with it in all other fields. Any other is decoded as a whole.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from aegis_cluster.errors import PeerViolation
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.records import FetchPartition, FetchRequest

if TYPE_CHECKING:
    from aegis_cluster.kafka.records.reading import Topic

COMPARED_SINCE: Final = 9
BY_ID_SINCE: Final = 13
"""The versions of Kafka's request whose rows are known here, and that name topics by ids."""
_FIELDS_BYTES: Final = 25
"""The size of the fields before the topics."""
_ID_BYTES: Final = 16
_ROW: Final = struct.Struct(">i4xq8xi")
_COMPACT_ROW: Final = struct.Struct(">i4xq12xix")
"""A partition, its offset and its limit. The compact one ends with the number of its tags."""
_SPANS_MIN: Final = 16
"""With more spans than these and a quarter of the rows, decoding is quicker."""


class _Row(NamedTuple):
    """A partition in a fetch.

    at: its position.
    run: counts the topics before it.
    left: rows of its topic from it on.
    """

    at: int
    topic: Topic
    run: int
    left: int


class RepeatedFetch:
    """A request that was decoded, with the changes of the later ones written into its bytes.

    body: begins with the tags of the header.

    Raises `PeerViolation` if it has any tags.
    """

    def __init__(self, version: int, body: bytes, request: FetchRequest) -> None:
        self.size = len(body)
        self._version = version
        self._request = replace(request, topics=(), topics_by_id=())
        self._tags = codec.NO_TAGS if FetchRequest.api.is_flexible(version) else b""
        self._layout = _COMPACT_ROW if self._tags else _ROW
        self._count = codec.COMPACT if self._tags else codec.LONG
        self._head = body[: len(self._tags) + _FIELDS_BYTES]
        self._bytes = memoryview(bytearray(body))
        self._rows: list[_Row] = []
        self._index: dict[tuple[Topic, int], int] = {}
        runs, at = self._count.read(self._bytes, self._after_tags(body, 0) + _FIELDS_BYTES)
        for run in range(runs):
            topic, count, at = self._topic_at(self._bytes, at)
            for left in range(count, 0, -1):
                self._index[topic, self._layout.unpack_from(body, at)[0]] = len(self._rows)
                self._rows.append(_Row(at, topic, run, left))
                at = self._after_tags(body, at + self._layout.size - len(self._tags))
            at = self._after_tags(body, at)
        self._tail = body[at:]

    def changes(
        self, version: int, body: bytes
    ) -> tuple[FetchRequest, list[tuple[Topic, FetchPartition]]] | None:
        """Return the request without its topics, and the partitions that differ from the last one.
        None: it differs in more, and this object is of no further use."""
        if version != self._version or not body.startswith(self._head):
            return None
        try:
            changed = self._changed_rows(body)
        except LookupError, struct.error, UnicodeDecodeError, PeerViolation:
            return None
        return None if changed is None else (replace(self._request), changed)

    def _changed_rows(self, body: bytes) -> list[tuple[Topic, FetchPartition]] | None:
        view = memoryview(body)
        rows = self._rows
        size = self._layout.size
        changed: list[tuple[Topic, FetchPartition]] = []
        spans: list[tuple[int, int]] = []
        runs, at = self._count.read(view, len(self._head))
        topic: Topic = ""
        left = 0
        while left or runs:
            if not left:
                topic, left, at = self._topic_at(view, at)
                runs -= 1
            if left <= 0 or runs < 0 or len(spans) > _SPANS_MIN + len(rows) // 4:
                return None
            number, offset, most = self._layout.unpack_from(body, at)
            first = self._index[topic, number]
            row = rows[first]
            if not body.startswith(self._bytes[row.at : row.at + size], at):
                self._after_tags(body, at + size - len(self._tags))
                self._bytes[row.at : row.at + size] = view[at : at + size]
                asked = FetchPartition(number, fetch_offset=offset, partition_max_bytes=most)
                changed.append((topic, asked))
            # Equal bytes mean the same beyond this topic only if both have as many rows left in it.
            limit = len(rows) if left == row.left else first + min(left, row.left)
            end = self._end_of_span(body, at, first, limit)
            spans.append((first, end))
            last = rows[end - 1]
            at += last.at + size - row.at
            runs -= last.run - row.run
            topic = last.topic
            left = left - (end - first) if last.run == row.run else last.left - 1
            if not left:
                at = self._after_tags(body, at)
        return changed if body[at:] == self._tail and _covers(spans, len(rows)) else None

    def _end_of_span(self, body: bytes, at: int, first: int, limit: int) -> int:
        """Return the row at which the body, whose row `first` is at `at`, begins to differ."""
        rows = self._rows
        size = self._layout.size
        shift = at - rows[first].at
        same = first + 1
        tried = limit
        while same < limit:
            start = rows[same - 1].at + size
            stop = rows[tried - 1].at + size
            if body.startswith(self._bytes[start:stop], start + shift):
                same = tried
            else:
                limit = tried - 1
            tried = (same + limit + 1) // 2
        return same

    def _topic_at(self, view: memoryview, at: int) -> tuple[Topic, int, int]:
        """Return a topic, the number of its rows, and their position."""
        if self._version >= BY_ID_SINCE:
            return bytes(view[at : at + _ID_BYTES]), *self._count.read(view, at + _ID_BYTES)
        length, at = (codec.COMPACT if self._tags else codec.SHORT).read(view, at)
        if length < 0:
            raise PeerViolation("A topic has no name.")
        return str(view[at : at + length], "utf-8"), *self._count.read(view, at + length)

    def _after_tags(self, body: bytes, at: int) -> int:
        if not body.startswith(self._tags, at):
            raise PeerViolation("Cannot reuse the previous fetch: this one has optional fields.")
        return at + len(self._tags)


def _covers(spans: list[tuple[int, int]], count: int) -> bool:
    """Whether these spans have each of so many rows once."""
    reached = 0
    for first, end in sorted(spans):
        if first != reached:
            return False
        reached = end
    return reached == count
