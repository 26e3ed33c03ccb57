"""Finds the keys of a grown topic that may have older records in another partition."""

from typing import NamedTuple

from aegis_cluster.wire.growth import Growth
from aegis_cluster.wire.partitioner import PARTITIONERS


class MovedKeys(NamedTuple):
    """The keys of one partition, of a topic with this number of partitions."""

    growth: Growth
    partition: int
    partitions: int

    def may_have_moved(self, key: bytes, offset: int) -> bool:
        """Whether the key of the record at this offset may have been elsewhere before.

        It has stayed if a usual partitioner explains its place, and each that does also puts it
        here in all earlier generations.
        """
        boundaries = self.growth.boundaries
        generation = self.growth.generation_of(self.partition, offset)
        earlier = [len(boundary) for boundary in boundaries[:generation] if any(boundary)]
        if not earlier:
            return False
        count = len(boundaries[generation]) if generation < len(boundaries) else self.partitions
        values = (hashed(key) for hashed in PARTITIONERS.values())
        hashes = [value for value in values if value % count == self.partition]
        return not hashes or any(value % n != self.partition for value in hashes for n in earlier)
