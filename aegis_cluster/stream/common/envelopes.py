"""Decodes what processors need of Debezium-style change events, three times as fast as dicts.

`cdc.envelope` describes all fields of these envelopes. `types` tags the columns whose types JSON
lacks. `incomplete` is set at a transaction boundary, and lists the tables whose snapshot is
unfinished.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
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


ENVELOPES: Final = (Envelope, RawEnvelope)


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
        read = cls._decoder.decode
        try:
            values = [value and read(value) for value in stored.values]
        except (ValueError, RecursionError):
            values = [*map(partial(_envelope, cls._decoder), stored.values, stored.headers)]
        return cls(
            batch.topic,
            batch.partition,
            batch.offsets,
            batch.timestamps,
            batch.keys,
            values,
            stored,
        )


class RawChanges(Changes):
    """A batch of `Changes` with a `RawEnvelope` for each change."""

    __slots__ = ()
    _decoder = msgspec.json.Decoder(RawEnvelope)


def _envelope(decoder: Any, value: bytes | None, headers: Any) -> Any:
    with suppress(ValueError, RecursionError):
        return None if value is None else decoder.decode(value)
    try:
        return msgspec.convert(decode_payload(value, headers), decoder.type)
    except (Corruption, ValueError) as error:
        return error
