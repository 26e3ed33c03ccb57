"""The partition of a key: murmur2, as in Kafka's Java client.

The rule it protects: a key belongs to the same partition for ever, in every process and every Kafka
client. (`hash()` differs from process to process.) The function never changes, and golden vectors
test it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from aegis_cluster.errors import Misuse
from aegis_cluster.wire.codec import codec

murmur2: Final = codec.murmur2


def key_hash(key: bytes) -> int:
    """Return the 31 bits of the hash that determine a key's partition."""
    return murmur2(key) & 0x7FFFFFFF


def partition_for(key: bytes, partitions: int) -> int:
    """Return the partition of `key` among `partitions`, as Kafka's default partitioner does."""
    _check(partitions)
    return key_hash(key) % partitions


def partitions_for(keys: Sequence[bytes | None], partitions: int, keyless: int = 0) -> list[int]:
    """Return the partition of each key, as `partition_for` does.

    keyless: the partition for None.
    """
    _check(partitions)
    return codec.partitions_for(keys, partitions, keyless)


def _check(partitions: int) -> None:
    if partitions < 1:
        raise Misuse("a topic has at least one partition", have=partitions)
