"""Finds the keys of a grown topic that may have older records in another partition."""

from typing import Final, NamedTuple

import msgpack

from aegis_cluster.wire.growth import Boundary, Growth
from aegis_cluster.wire.layout import Bytes
from aegis_cluster.wire.partitioner import PARTITIONERS

_NOTE: Final = "moved_keys"


class KeyNote(NamedTuple):
    """The annotation of a batch without records, by which compaction removes earlier records.

    keys: their records below the offset go. Without any, the tombstones of moved keys below it hide
        nothing anymore, and expire with this note.
    """

    below: int
    keys: tuple[bytes, ...] = ()

    def encode(self) -> bytes:
        return bytes(msgpack.packb({_NOTE: self}))


def key_note_in(annotation: Bytes) -> KeyNote | None:
    values = msgpack.unpackb(annotation, use_list=False).get(_NOTE) if annotation else None
    return None if values is None else KeyNote(*values)


class MovedTombstones(NamedTuple):
    """The keys of the tombstones below `end`, which may hide records before a boundary."""

    boundary: Boundary
    keys: tuple[bytes, ...]
    end: int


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
