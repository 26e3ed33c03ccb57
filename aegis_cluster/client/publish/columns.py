"""Encoded records in columns, and the checks of a record against its topic."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import KeyRequired, MessageTooLarge
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.codec import codec

if TYPE_CHECKING:
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo

row_bytes: Final = codec.row_bytes


class Columns:
    """Encoded records with the same headers, as lists. A value of None is a tombstone.

    timestamp_ms: the timestamp of all records, unless `times` has one for each.
    keys: None: no record has a key.
    """

    __slots__ = ("headers", "keys", "times", "timestamp_ms", "values")

    def __init__(
        self,
        timestamp_ms: int,
        keys: Sequence[bytes | None] | None,
        values: Sequence[bytes | None],
        headers: list[tuple[str, bytes | None]],
        times: Sequence[int] | None = None,
    ) -> None:
        """Store the columns. Raises `Misuse` for a timestamp that a record cannot have."""
        self.timestamp_ms = timestamp_ms
        self.keys = keys
        self.values = values
        self.headers = headers
        self.times = times
        check_row(0, timestamp_ms, headers)
        if times is not None:
            check_row(0, min(times), headers)
            check_row(0, max(times), headers)

    @property
    def largest(self) -> int:
        """The size of the largest record in the buffer."""
        return max(map(row_bytes, self.rows()))

    def rows(self) -> Iterator[Row]:
        """The records one by one."""
        times = repeat(self.timestamp_ms) if self.times is None else self.times
        keys: Iterable[bytes | None] = repeat(None) if self.keys is None else self.keys
        return zip(times, keys, self.values, repeat(self.headers))


def check_message(info: TopicInfo, size: int, *, has_key: bool) -> None:
    """Check the size of a record in the buffer, and its key. Raises `MessageTooLarge`,
    `KeyRequired`."""
    if not has_key and info.settings.compacts:
        raise KeyRequired(
            f"{info.name} is compacted, so every message needs a key.", topic=info.name
        )
    check_size(info.name, size, info.settings.max_message_bytes)


def check_size(topic: str, size: int, at_most: int) -> None:
    """Raise `MessageTooLarge` if a record of this size in the buffer is over a topic's limit."""
    have = size - BUFFERED_RECORD_EXTRA_BYTES
    if have > at_most:
        raise MessageTooLarge(
            f"A message of {have} bytes is over the limit of {topic}: {at_most}.",
            have=have,
            at_most=at_most,
        )
