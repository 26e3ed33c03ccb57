"""Finds the records that a later one with the same key replaces, in linear time.

The idea, as in a hash join: the hashes of the keys are partitioned into buckets that spill to disk,
so that all records of a key are in one bucket, and only one bucket at a time needs a table. The
offsets of replaced records then go into one bucket for each span (offset range) of the log. If the
disk has no space for all hashes, the log is read again for each share of the buckets.

The rule it protects: records are named by their offsets throughout, so the last one of a key is
never taken for replaced.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from hashlib import blake2b
from struct import Struct
from typing import TYPE_CHECKING, Final

from aegis_cluster.storage.compaction.buckets import Buckets, BucketsFull

if TYPE_CHECKING:
    from aegis_cluster.storage.compaction.job import CompactionJob
    from aegis_cluster.storage.files.disk import Disk

    Batches = Iterable[tuple[Sequence[bytes | None], Sequence[int]]]
    """The keys and offsets of each batch that has records, in order."""

_HASH_BYTES: Final = 16
_ENTRY: Final = Struct(f"{_HASH_BYTES}sq")
"""The hash of a record's key, and its offset."""
_OFFSET: Final = Struct("q")
_HASH_BUCKETS: Final = 1_024
"""One for each value of a hash's first ten bits."""
_BYTES_IN_A_SET: Final = 128
BYTES_OF_A_RECORD: Final = _ENTRY.size + _OFFSET.size


def temporary_paths(job: CompactionJob) -> tuple[str, str]:
    """Return the files for hashes, and for replaced offsets."""
    return f"{job.directory}/keys{job.suffix}", f"{job.directory}/replaced{job.suffix}"


class SupersededRecords:
    """The replaced records of one compaction: `find` them, then ask `around`.

    Hashes and offsets get half of the job's memory and space each.
    """

    def __init__(self, disk: Disk, job: CompactionJob) -> None:
        self.keys = 0
        self._disk = disk
        self._job = job
        self._limits = job.memory_bytes // 2, job.disk_bytes // 2
        self._keys_path, path = temporary_paths(job)
        self._offsets = Buckets(disk, path, *self._limits)
        self._spans: list[int] = []
        """The first offset of each span."""
        self._loaded: tuple[int, frozenset[int]] = (-1, frozenset())

    def find(self, read: Callable[[], Batches]) -> None:
        """Find the replaced records.

        read: gives the same batches each time.

        Raises `OSError`, `CorruptRecord`.
        """
        first = 0
        count = _HASH_BUCKETS
        while first < _HASH_BUCKETS:
            with closing(Buckets(self._disk, self._keys_path, *self._limits)) as hashes:
                try:
                    self._partition(read(), hashes, first, first + count)
                except BucketsFull:
                    if count == 1:
                        raise
                    count //= 2
                else:
                    for number in hashes.numbers():
                        self._compare(hashes.chunks(number))
                    first += count

    def _partition(self, batches: Batches, hashes: Buckets, first: int, end: int) -> None:
        """Fill the buckets from `first` to before `end`, and cut the log into spans."""
        buckets = hashes.open
        pack = _ENTRY.pack
        self._spans = []
        left = 0
        for keys, offsets in batches:
            if left <= 0:
                self._spans.append(offsets[0])
                left = self._job.memory_bytes // _BYTES_IN_A_SET
            left -= len(offsets)
            added = 0
            for key, offset in zip(keys, offsets, strict=True):
                if key is not None:
                    digest = blake2b(key, digest_size=_HASH_BYTES).digest()
                    if first <= (number := digest[0] << 2 | digest[1] >> 6) < end:
                        buckets[number] += pack(digest, offset)
                        added += 1
            hashes.grew(added * _ENTRY.size)

    def _compare(self, bucket: Iterable[bytes]) -> None:
        buckets = self._offsets.open
        spans = self._spans
        last: dict[bytes, int] = {}
        for chunk in bucket:
            known = len(last)
            for digest, offset in _ENTRY.iter_unpack(chunk):
                if (before := last.get(digest)) is not None:
                    buckets[bisect_right(spans, before)] += _OFFSET.pack(before)
                last[digest] = offset
            self._offsets.grew((len(chunk) // _ENTRY.size - (len(last) - known)) * _OFFSET.size)
        self.keys += len(last)

    def around(self, offset: int) -> frozenset[int]:
        """Return the replaced offsets of a record's span, which has its whole batch."""
        span = bisect_right(self._spans, offset)
        if span != self._loaded[0]:
            offsets = memoryview(b"".join(self._offsets.chunks(span))).cast("q")
            self._loaded = span, frozenset(offsets)
        return self._loaded[1]

    @property
    def file_bytes(self) -> int:
        """The space that it takes after `find`."""
        return self._offsets.file_bytes

    def close(self) -> None:
        """Delete the temporary file."""
        self._offsets.close()
