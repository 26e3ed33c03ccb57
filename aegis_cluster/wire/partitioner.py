"""The partition of a key. By default it follows from murmur2, as in Kafka's Java client.

A key belongs to the same partition for ever, in every process and every Kafka client. So the
functions never change, and golden vectors test them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aegis_cluster.errors import Misuse
from aegis_cluster.wire.codec import codec

murmur2: Final = codec.murmur2


def key_hash(key: bytes) -> int:
    """Return the 31 bits of the hash that determine a key's partition."""
    return murmur2(key) & 0x7FFFFFFF


AUTO: Final = "auto"
"""The value of a topic's `partitioner` or `key_check` until the cluster has chosen one."""
MURMUR2: Final = "murmur2"
PARTITIONERS: Final[Mapping[str, Callable[[bytes], int]]] = {
    MURMUR2: key_hash,
    "crc32": zlib.crc32,
    "fnv1a": codec.fnv1a,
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


def best_partitioner(keys: int, explained: Mapping[str, int]) -> str | None:
    """Return the partitioner that explains the place of nearly all of so many keys, if one does.

    explained: how many each explains. Of equals, the first one wins.
    """
    best = max(explained, key=explained.__getitem__)
    return best if explained[best] >= 0.9 * keys else None


def _check(partitions: int) -> None:
    if partitions < 1:
        raise Misuse("a topic has at least one partition", have=partitions)
