"""The partition of a key: murmur2, as in Kafka's Java client.

The rule it protects: a key belongs to the same partition for ever, in every process and every Kafka
client. (`hash()` differs from process to process.) The function never changes, and golden vectors
test it.

Pure-Python murmur2 takes more than a microsecond. So many keys are hashed side by side, and the
hashes of single short keys are cached. Limits on their number and length bound the cache's memory.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from functools import lru_cache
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


_remembered: Final = lru_cache(maxsize=CACHED_KEYS_MAX)(murmur2)


def key_hash(key: bytes) -> int:
    """Return the 31 bits of the hash that determine a key's partition."""
    return partition_for(key, 2**31)


def partitions_for(keys: Sequence[bytes], partitions: int) -> list[int]:
    """Return the partition of each key, as `partition_for` does."""
    if len(keys) < _TOGETHER_MIN:
        return [partition_for(key, partitions) for key in keys]
    found = dict.fromkeys(keys, 0)
    for _, group in groupby(sorted(found, key=len), len):
        alike = list(group)
        hashes = map(key_hash, alike) if len(alike) < _TOGETHER_MIN else _side_by_side(alike)
        for key, hashed in zip(alike, hashes, strict=True):
            found[key] = (hashed & 0x7FFFFFFF) % partitions
    return list(map(found.__getitem__, keys))


def partition_for(key: bytes, partitions: int) -> int:
    """Return the partition of `key` among `partitions`, as Kafka's default partitioner does."""
    if partitions < 1:
        raise Misuse("a topic has at least one partition", have=partitions)
    hashed = _remembered(key) if len(key) <= CACHED_KEY_BYTES_MAX else murmur2(key)
    return (hashed & 0x7FFFFFFF) % partitions
