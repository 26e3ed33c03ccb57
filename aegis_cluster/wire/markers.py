"""Transaction markers: the control batches that end a transaction in one partition (KIP-98).

A marker is a batch of one control record and takes an offset, as in Kafka. Its producer epoch is
one higher than that of the transaction that it ends (KIP-890), so late batches of that transaction
are fenced.

Kafka's producers keep their epoch over many transactions. Their markers have that epoch, and the
number of the transaction within it, its *serial*, as the batch's sequence number. Other markers
have the sequence number -1.

    key    int16 version (0), int16 kind (0 abort, 1 commit)
    value  int16 version (0), int32 term of the coordinator that wrote it
"""

import struct
from typing import Final, NamedTuple

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import ProducerId, RecordOffset
from aegis_cluster.wire.batch import decode_batch, encode_batch
from aegis_cluster.wire.layout import (
    CONTROL_BIT,
    TRANSACTIONAL_BIT,
    BatchHeader,
    Bytes,
    batch_header,
)

_KEY: Final = struct.Struct(">hh")
_VALUE: Final = struct.Struct(">hi")
_ABORT: Final = 0
_COMMIT: Final = 1


class Aborted(NamedTuple):
    """The aborted records of this producer, from `first` to the marker at `last`."""

    producer: ProducerId
    first: RecordOffset
    last: RecordOffset


class Marker(NamedTuple):
    """The end of a transaction in one partition.

    producer_epoch: the producer's epoch from now on, one higher than in the transaction.
    serial: if not 0, the epoch stays instead, and this is the number of the transaction within it.
    """

    producer_id: int
    producer_epoch: int
    committed: bool
    coordinator_term: int
    serial: int = 0

    @property
    def ended_epoch(self) -> int:
        """The epoch in which the transaction has written."""
        return self.producer_epoch if self.serial else self.producer_epoch - 1


def encode_marker(marker: Marker, timestamp_ms: int) -> bytes:
    """Encode the marker as a batch, whose offset the partition's leader then sets."""
    kind = _COMMIT if marker.committed else _ABORT
    value = _VALUE.pack(0, marker.coordinator_term)
    return encode_batch(
        [(timestamp_ms, _KEY.pack(0, kind), value, [])],
        producer_id=marker.producer_id,
        producer_epoch=marker.producer_epoch,
        base_sequence=marker.serial or -1,
        attributes=CONTROL_BIT | TRANSACTIONAL_BIT,
    )


def decode_marker(batch: Bytes) -> Marker:
    """Decode a control batch. Raises `CorruptRecord` if it is not a marker of this version."""
    header = batch_header(batch)
    records = decode_batch(batch)
    try:
        _, kind = _KEY.unpack_from(records[0].key or b"")
        _, term = _VALUE.unpack_from(records[0].value or b"")
    except struct.error, IndexError:
        raise CorruptRecord(
            "A control batch is not a transaction marker.", base_offset=header.base_offset
        ) from None
    if kind not in (_ABORT, _COMMIT):
        raise CorruptRecord(
            "A transaction marker of a kind that this version does not know.",
            base_offset=header.base_offset,
            have=kind,
        )
    return Marker(
        header.producer_id, header.producer_epoch, kind == _COMMIT, term, serial_of(header)
    )


def serial_of(marker: BatchHeader) -> int:
    """Return `Marker.serial` from the header of a marker's batch."""
    return max(marker.base_sequence, 0)
