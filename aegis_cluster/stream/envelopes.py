"""Reads what processors need of a feed's envelopes, in a third of the time that dicts take.

`cdc.envelope` describes all their fields.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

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


class Changes(MessageBatch[Any]):
    """Records of a feed. A value is an `Envelope`, None for a tombstone, or the error that says why
    it is no change."""

    __slots__ = ()

    @classmethod
    def of(cls, batch: Any) -> Changes:
        """Decode stored records, whatever has become of their values."""
        if isinstance(batch, cls):
            return batch
        stored = batch.columns
        try:
            values = [value and _READ(value) for value in stored.values]
        except (ValueError, RecursionError):
            values = [*map(_envelope, stored.values, stored.headers)]
        return cls(
            batch.topic,
            batch.partition,
            batch.offsets,
            batch.timestamps,
            batch.keys,
            values,
            stored,
        )


_READ: Final = msgspec.json.Decoder(Envelope).decode


def _envelope(value: bytes | None, headers: Any) -> Envelope | Exception | None:
    with suppress(ValueError, RecursionError):
        return None if value is None else _READ(value)
    try:
        return msgspec.convert(decode_payload(value, headers), Envelope)
    except (Corruption, ValueError) as error:
        return error
