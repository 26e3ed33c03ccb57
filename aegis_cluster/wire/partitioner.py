"""The partition of a key: murmur2, as in Kafka's Java client.

The rule it protects: a key belongs to the same partition for ever, in every process and every Kafka
client. (`hash()` differs from process to process.) The function never changes, and golden vectors
test it.

Pure-Python murmur2 takes more than a microsecond. So many keys are hashed side by side, and the
hashes of short keys are cached. Limits on their number and length bound the cache's memory.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from itertools import groupby
from struct import Struct
from typing import Final

from aegis_cluster.errors import Misuse

CACHED_KEYS_MAX: Final = 16_384
CACHED_KEY_BYTES_MAX: Final = 128

_TOGETHER_MIN: Final = 16
_SEED: Final = 0x9747B28C
_MULTIPLIER: Final = 0x5BD1E995
_MASK: Final = 0xFFFFFFFF
_POSITIVE: Final = 0x7FFFFFFF
_NO_KEY: Final = -1
_WORD: Final = Struct("<I")


def murmur2(data: bytes) -> int:
    """Return the 32-bit murmur2 hash with Kafka's seed, as an unsigned number."""
    length = len(data)
    whole = length & ~3
    h = _SEED ^ length
    for (word,) in _WORD.iter_unpack(data[:whole]):
        k = word * _MULTIPLIER & _MASK
        k = (k ^ k >> 24) * _MULTIPLIER & _MASK
        h = h * _MULTIPLIER & _MASK ^ k
    if length != whole:
        h = (h ^ int.from_bytes(data[whole:], "little")) * _MULTIPLIER & _MASK
    h = (h ^ h >> 13) * _MULTIPLIER & _MASK
    return h ^ h >> 15


def _side_by_side(keys: list[bytes]) -> tuple[int, ...]:
    """Return `murmur2` of keys of one length. Each has 64 bits of one long integer, which are
    enough for its products."""
    count = len(keys)
    length = len(keys[0])
    padding = bytes(-length % 4)
    width = (length + 3) // 4
    words = array("I", padding.join(keys) + padding)
    lanes = array("I", bytes(8 * count))
    ones = int.from_bytes((1).to_bytes(8, "little") * count, "little")
    mask = ones * _MASK
    h = ones * (_SEED ^ length)
    for at in range(width):
        lanes[::2] = words[at::width]
        k = int.from_bytes(lanes, "little")
        if at < length // 4:
            k = k * _MULTIPLIER & mask
            h = (h * _MULTIPLIER ^ (k ^ k >> 24 & mask) * _MULTIPLIER) & mask
        else:
            h = (h ^ k) * _MULTIPLIER & mask
    h = (h ^ h >> 13 & mask) * _MULTIPLIER & mask
    return Struct(f"<{count}Q").unpack((h ^ h >> 15 & mask).to_bytes(8 * count, "little"))


class _Cache:
    """hashes: 31 bits for each key. It is replaced when it is full, and never emptied, because
    other threads may be reading it."""

    def __init__(self) -> None:
        self.hashes: dict[bytes | None, int] = {None: _NO_KEY}

    def add(self, hashes: dict[bytes, int]) -> None:
        if len(self.hashes) + len(hashes) > CACHED_KEYS_MAX:
            self.hashes = {None: _NO_KEY}
        if len(hashes) < CACHED_KEYS_MAX and max(map(len, hashes)) <= CACHED_KEY_BYTES_MAX:
            self.hashes.update(hashes.items())


_CACHE: Final = _Cache()


def key_hash(key: bytes) -> int:
    """Return the 31 bits of the hash that determine a key's partition."""
    hashed = _CACHE.hashes.get(key)
    if hashed is None:
        hashed = murmur2(key) & _POSITIVE
        _CACHE.add({key: hashed})
    return hashed


def partition_for(key: bytes, partitions: int) -> int:
    """Return the partition of `key` among `partitions`, as Kafka's default partitioner does."""
    _check(partitions)
    return key_hash(key) % partitions


def partitions_for(keys: Sequence[bytes | None], partitions: int, keyless: int = 0) -> list[int]:
    """Return the partition of each key, as `partition_for` does.

    keyless: the partition for None.
    """
    _check(partitions)
    known = _CACHE.hashes
    try:
        hashes = list(map(known.__getitem__, keys))
    except KeyError:
        new = _hashes_of([key for key in set(keys).difference(known) if key is not None])
        hashes = [new[key] if key is not None and key in new else known[key] for key in keys]
        if new:  # another thread may have added them meanwhile
            _CACHE.add(new)
    return [keyless if hashed == _NO_KEY else hashed % partitions for hashed in hashes]


def _hashes_of(keys: Iterable[bytes]) -> dict[bytes, int]:
    found: dict[bytes, int] = {}
    for _, group in groupby(sorted(keys, key=len), len):
        alike = list(group)
        hashes = map(murmur2, alike) if len(alike) < _TOGETHER_MIN else _side_by_side(alike)
        for key, hashed in zip(alike, hashes, strict=True):
            found[key] = hashed & _POSITIVE
    return found


def _check(partitions: int) -> None:
    if partitions < 1:
        raise Misuse("a topic has at least one partition", have=partitions)
