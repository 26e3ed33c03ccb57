"""Decodes what processors need of Debezium-style change events, three times as fast as dicts.

`cdc.envelope` describes all fields of these envelopes. `types` tags the columns whose types JSON
lacks. `incomplete` is set at a transaction boundary, and lists the tables whose snapshot is
unfinished.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from itertools import repeat
from operator import itemgetter
from typing import Any, ClassVar, Final

import msgspec

from aegis_cluster.client.read.message_batch import MessageBatch
from aegis_cluster.errors import Corruption
from aegis_cluster.wire.payload import decode_payload


class Origin(msgspec.Struct, gc=False, rename={"transaction_id": "txId"}):
    """The field `source`."""

    table: str
    connector: str
    ts_ms: int | float
    schema: str | None = None
    lsn: Any = None
    sequence: Any = None
    transaction_id: Any = None


class Envelope(msgspec.Struct, gc=False):
    """One change."""

    op: str
    source: Origin
    before: dict[str, Any] | None
    after: dict[str, Any] | None
    types: dict[str, dict[str, str]] | None = None
    incomplete: Any = None


class RawTags(msgspec.Struct, frozen=True, gc=False):
    """The field `types`."""

    after: msgspec.Raw = msgspec.field(default_factory=lambda: msgspec.Raw(b"null"))


class RawEnvelope(msgspec.Struct, gc=False):
    """One change for an SQL view, whose row stays JSON."""

    op: str
    source: Origin
    after: msgspec.Raw
    types: RawTags = RawTags()
    incomplete: Any = None


class SnapshotRows(msgspec.Struct, gc=False):
    """Stands for each of some consecutive records of a snapshot, which differ only in their rows
    and sequence numbers.

    offset: that of the first record.
    """

    source: Origin
    types: RawTags
    offset: int
    rows: list[bytes]
    op: ClassVar[str] = "r"
    incomplete: ClassVar[None] = None


ENVELOPES: Final = (Envelope, RawEnvelope, SnapshotRows)
SNAPSHOT_ROWS_MIN: Final = 32
_BEFORE_ROW: Final = b'{"before":null,"after":'
_AFTER_ROW: Final = re.compile(rb'(,"source":\{.*?"sequence":)(\d+)(.*)', re.DOTALL)


class Changes(MessageBatch[Any]):
    """Records of a CDC topic. A value is an `Envelope`, None for a tombstone, or the error that
    says why it is no change."""

    __slots__ = ()
    _decoder: ClassVar[Any] = msgspec.json.Decoder(Envelope)

    @classmethod
    def of(cls, batch: Any) -> Changes:
        """Decode stored records, whatever has become of their values."""
        if type(batch) is cls:
            return batch
        stored = batch.columns
        try:
            values = cls._decoded(stored)
        except ValueError, RecursionError:
            values = [
                *map(partial(_envelope, cls._decoder), stored.values, stored.headers, strict=False)
            ]
        return cls(
            batch.topic,
            batch.partition,
            batch.offsets,
            batch.timestamps,
            batch.keys,
            values,
            stored,
        )

    @classmethod
    def _decoded(cls, stored: Any) -> list[Any]:
        read = cls._decoder.decode
        return [value and read(value) for value in stored.values]


class RawChanges(Changes):
    """A batch of `Changes` with a `RawEnvelope` for each change, or the same `SnapshotRows` for
    all but the last, which marks the end of its chunk."""

    __slots__ = ()
    _decoder = msgspec.json.Decoder(RawEnvelope)

    @classmethod
    def _decoded(cls, stored: Any) -> list[Any]:
        values = stored.values
        if len(values) >= SNAPSHOT_ROWS_MIN and all(values):
            offset = stored.offsets[0]
            first = cls._decoder.decode(values[0])
            has_gaps = stored.offsets[-1] >= offset + len(values)
            is_plain = first.op == "r" and first.incomplete is None and not has_gaps
            if is_plain and (rows := _rows_in(values[:-1], bytes(first.after))):
                shared = SnapshotRows(first.source, first.types, offset, rows)
                return [*repeat(shared, len(rows)), cls._decoder.decode(values[-1])]
        return super()._decoded(stored)


def _rows_in(envelopes: list[bytes], first_row: bytes) -> list[bytes] | None:
    """Cut the rows out of envelopes without parsing them. Returns None unless all the rest equals
    that of the first, except for the sequence numbers, which count up."""
    rest = _AFTER_ROW.fullmatch(envelopes[0], len(_BEFORE_ROW) + len(first_row))
    if rest is None:
        return None
    source, sequence, end = rest.groups()
    rows: list[bytes] = []
    while len(rows) < len(envelopes):
        digits = len(str(int(sequence) + len(rows)))
        some = envelopes[len(rows) : 10**digits - int(sequence)]
        row_end = -(len(source) + digits + len(end))
        if not (
            all(map(bytes.startswith, some, repeat(source), repeat(row_end)))
            and all(map(bytes.startswith, some, repeat(_BEFORE_ROW)))
            and all(map(bytes.endswith, some, repeat(end)))
        ):
            return None
        rows += map(itemgetter(slice(len(_BEFORE_ROW), row_end)), some)
    return rows


def _envelope(decoder: Any, value: bytes | None, headers: Any) -> Any:
    with suppress(ValueError, RecursionError):
        return None if value is None else decoder.decode(value)
    try:
        return msgspec.convert(decode_payload(value, headers), decoder.type)
    except (Corruption, ValueError) as error:
        return error
