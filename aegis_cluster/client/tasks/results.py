"""Encodes results and progress, as payloads are encoded."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from aegis_cluster.errors import CorruptRecord, MessageTooLarge
from aegis_cluster.limits import TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.payload import decode_payload, encode_payload

Encoded = tuple[bytes | None, list[tuple[str, bytes | None]]]

_ENCODE: Final = msgspec.msgpack.Encoder().encode
_DECODE: Final = msgspec.msgpack.Decoder(Encoded).decode


def encode_value(value: object, what: str = "result", most: int = TASK_VALUE_BYTES_MAX) -> bytes:
    """Encode a result or a progress. Raises `UnsupportedPayload`, `MessageTooLarge`."""
    if value is None:
        return b""
    data = _ENCODE(encode_payload(value))
    if len(data) > most:
        raise MessageTooLarge(
            f"The {what} has {len(data):,} bytes, and may have {most:,}. Store it elsewhere, and"
            " give a reference to it.",
            have=len(data),
            at_most=most,
        )
    return data


def encoded_in(data: bytes | None) -> Encoded:
    """Return the value and headers of a record with this result. Raises `CorruptRecord`."""
    try:
        return _DECODE(data) if data else (None, [])
    except ValueError as error:
        raise CorruptRecord(f"The result of a task is malformed: {error}.") from error


def decode_value(data: bytes | None) -> Any:
    """Decode a result or a progress. Raises `CorruptRecord`."""
    return decode_payload(*encoded_in(data))
