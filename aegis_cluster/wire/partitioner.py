"""The partition of a key. By default it follows from murmur2, as in Kafka's Java client.

A key belongs to the same partition for ever, in every process and every Kafka client. So the
functions never change, and golden vectors test them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from aegis_cluster.errors import Misuse
from aegis_cluster.wire.codec import codec

murmur2: Final = codec.murmur2


def key_hash(key: bytes) -> int:
    """Return the 31 bits of the hash that determine a key's partition."""
    return murmur2(key) & 0x7FFFFFFF


def _fnv1a(key: bytes) -> int:
    value = 0x811C9DC5
    for byte in key:
        value = (value ^ byte) * 0x01000193 & 0xFFFFFFFF
    return 2**32 - value if value >= 2**31 else value


MURMUR2: Final = "murmur2"
PARTITIONERS: Final[Mapping[str, Callable[[bytes], int]]] = {
    MURMUR2: key_hash,
    "crc32": zlib.crc32,
    "fnv1a": _fnv1a,
}
"""The hashes of the default partitioners: ours and Java's, librdkafka's, and Sarama's."""


def partition_for(key: bytes, partitions: int, partitioner: str = MURMUR2) -> int:
    """Return the partition of `key` among `partitions`."""
    _check(partitions)
    return PARTITIONERS[partitioner](key) % partitions


def partitions_for(
    keys: Sequence[bytes | None], partitions: int, keyless: int = 0, partitioner: str = MURMUR2
) -> list[int]:
    """Return the partition of each key, as `partition_for` does.

    keyless: the partition for None.
    """
    _check(partitions)
    if partitioner == MURMUR2:
        return codec.partitions_for(keys, partitions, keyless)
    hashed = PARTITIONERS[partitioner]
    return [keyless if key is None else hashed(key) % partitions for key in keys]


def partitioner_of(placed: Iterable[tuple[bytes, int]], partitions: int) -> str:
    """Return the partitioner that explains most of these keys' partitions; murmur2 in doubt."""
    distinct = set(placed)

    def explained(name: str) -> int:
        return sum(partition_for(key, partitions, name) == at for key, at in distinct)

    best = max(PARTITIONERS, key=explained)
    return best if explained(best) >= 0.9 * len(distinct) else MURMUR2


def _check(partitions: int) -> None:
    if partitions < 1:
        raise Misuse("a topic has at least one partition", have=partitions)
