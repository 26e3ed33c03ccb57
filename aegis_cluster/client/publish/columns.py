"""Encoded records in columns, and the sizes that they take in a producer's buffer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from operator import add
from typing import TYPE_CHECKING, Any, TypeAlias

from aegis_cluster.errors import KeyRequired, MessageTooLarge
from aegis_cluster.limits import BUFFERED_RECORD_EXTRA_BYTES
from aegis_cluster.wire.batch import check_row
from aegis_cluster.wire.partitioner import partitions_for

if TYPE_CHECKING:
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.descriptions import TopicInfo


class Columns:
    """Encoded records with the same headers, as lists. A value of None is a tombstone.

    timestamp_ms: the timestamp of all records, unless `times` has one for each.
    keys: None: no record has a key.
    """

    __slots__ = (
        "_fixed_bytes", "_lengths", "headers", "keys", "largest", "times", "timestamp_ms", "values",
    )  # fmt: skip

    def __init__(
        self,
        timestamp_ms: int,
        keys: Sequence[bytes | None] | None,
        values: Sequence[bytes | None],
        headers: list[tuple[str, bytes | None]],
        times: Sequence[int] | None = None,
        *,
        are_checked: bool = False,
    ) -> None:
        """Raises `Misuse` for a timestamp that a record cannot have.

        are_checked: whether `times` is known to have none.
        """
        self.timestamp_ms = timestamp_ms
        self.keys = keys
        self.values = values
        self.headers = headers
        self.times = times
        check_row(0, timestamp_ms, headers)
        if times is not None and not are_checked:
            check_row(0, min(times), headers)
            check_row(0, max(times), headers)
        self._fixed_bytes = row_bytes((0, None, None, headers))
        self._lengths = _lengths(values)
        if keys is not None:
            self._lengths = list(map(add, self._lengths, _lengths(keys)))
        self.largest = self._fixed_bytes + max(self._lengths)
        """The size of the largest record in the buffer."""

    @property
    def lacks_keys(self) -> bool:
        return self.keys is None or None in self.keys

    def cut(self, start: int, count: int) -> tuple[Cut, int]:
        """Some consecutive records, and their approximate size in the buffer."""
        values = self.values[start : start + count]
        size = len(values) * self._fixed_bytes + sum(self._lengths[start : start + count])
        times = None if self.times is None else self.times[start : start + count]
        keys = repeat(None) if self.keys is None else self.keys[start : start + count]
        return (times or self.timestamp_ms, keys, values), size

    def rows(self) -> Iterator[Row]:
        """The records one by one."""
        times = repeat(self.timestamp_ms) if self.times is None else self.times
        keys: Iterable[bytes | None] = repeat(None) if self.keys is None else self.keys
        return zip(times, keys, self.values, repeat(self.headers))

    def parts(self, partitions: int, keyless: int, *, start: int = 0) -> list[Part]:
        """Split the records by the partitions of their keys.

        keyless: the partition of records without a key, if others have one.
        start: the number of the first record.
        """
        count = len(self.values)
        if self.keys is None or partitions == 1:
            return [(None if self.keys is None else 0, range(start, start + count), self)]
        indexes: defaultdict[int, list[int]] = defaultdict(list)
        for index, partition in enumerate(partitions_for(self.keys, partitions, keyless)):
            indexes[partition].append(index)
        return [
            (partition, [start + index for index in mine] if start else mine, self.chosen(mine))
            for partition, mine in indexes.items()
        ]

    def chosen(self, indexes: Sequence[int]) -> Columns:
        """The records at these indexes."""
        keys = self.keys
        values = self.values
        times = self.times
        return Columns(
            self.timestamp_ms,
            None if keys is None else [keys[index] for index in indexes],
            [values[index] for index in indexes],
            self.headers,
            None if times is None else [times[index] for index in indexes],
            are_checked=True,
        )


Part: TypeAlias = "tuple[int | None, Sequence[int], Columns]"
"""A partition (None: that of the next batch), the numbers of its records, and the records."""

Posted: TypeAlias = "tuple[int, Any, bytes | None, Sequence[tuple[str, bytes | None]], int]"
"""The fields of a `Row`, and its size in the buffer."""

Cut: TypeAlias = "tuple[int | Sequence[int], Iterable[bytes | None], Sequence[bytes | None]]"
"""The timestamp or timestamps, the keys and the values of some records."""


def _lengths(values: Sequence[bytes | None]) -> list[int]:
    try:
        return list(map(len, values))  # type: ignore[arg-type]  # usually none is None
    except TypeError:
        return [len(value or b"") for value in values]


def row_bytes(row: Row) -> int:
    """The approximate size of a record in the buffer."""
    _, key, value, headers = row
    size = BUFFERED_RECORD_EXTRA_BYTES
    if key is not None:
        size += len(key)
    if value is not None:
        size += len(value)
    if headers:
        for name, content in headers:
            size += len(name) + len(content or b"")
    return size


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
