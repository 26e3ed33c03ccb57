"""Encodes results and progress, as payloads are encoded."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from aegis_cluster.errors import CorruptRecord, MessageTooLarge, UnsupportedPayload
from aegis_cluster.limits import TASK_VALUE_BYTES_MAX
from aegis_cluster.wire.payload import TASK_HEADER, decode_payload, encode_payload

Encoded = tuple[bytes | None, list[tuple[str, bytes | None]]]

_SEALED: Final = (TASK_HEADER, b"")
"""Marks a result, which may outlast its message."""
_ENCODE: Final = msgspec.msgpack.Encoder().encode
_DECODE: Final = msgspec.msgpack.Decoder(Encoded).decode


def with_lists(result: Any) -> Any:
    """Return a result with lists in place of its tuples. Its task has done its work, so it must not
    fail for `return a, b`."""

    def converted(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return list(map(converted, value))
        if isinstance(value, dict):
            return {key: converted(item) for key, item in value.items()}
        return value

    try:
        return converted(result)
    except RecursionError:  # encoding refuses it
        return result


def encode_value(
    value: object,
    what: str = "result",
    most: int = TASK_VALUE_BYTES_MAX,
    *,
    is_sealed: bool = False,
) -> bytes:
    """Encode a result or a progress. Raises `UnsupportedPayload`, `MessageTooLarge`.

    is_sealed: it is the result of a task whose ID has a seal.
    """
    if value is None:
        return b""
    try:
        stored, headers = encode_payload(value)
    except UnsupportedPayload:
        stored, headers = encode_payload(with_lists(value))
    data = _ENCODE((stored, [*headers, _SEALED] if is_sealed else headers))
    if len(data) > most:
        raise MessageTooLarge(
            f"The {what} has {len(data):,} bytes, and may have {most:,}. Store it elsewhere, and"
            " give a reference to it.",
            have=len(data),
            at_most=most,
        )
    return data


def has_seal(data: bytes | None) -> bool:
    """Whether this is the result of a task whose ID has a seal. Raises `CorruptRecord`."""
    return _SEALED in _decoded(data)[1]


def encoded_in(data: bytes | None) -> Encoded:
    """Return the value and headers of a record with this result. Raises `CorruptRecord`."""
    value, headers = _decoded(data)
    return value, [header for header in headers if header != _SEALED]


def _decoded(data: bytes | None) -> Encoded:
    try:
        return _DECODE(data) if data else (None, [])
    except ValueError as error:
        raise CorruptRecord(f"The result of a task is malformed: {error}.") from error


def decode_value(data: bytes | None) -> Any:
    """Decode a result or a progress. Raises `CorruptRecord`."""
    return decode_payload(*encoded_in(data))
