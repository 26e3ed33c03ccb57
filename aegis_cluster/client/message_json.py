"""A message as a JSON object, and back: the one form of commands, files, HTTP and the dashboard.

The rule it protects: what was written reads back equal. Bytes become {"base64": …}; a payload that
is such an object itself is marked by `payload_as`. `all_headers` has what an object cannot hold.
"""

import base64
import zlib
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from aegis_cluster.client.message import (
    Message,
    ReceivedMessage,
    StoredHeaders,
    from_ms,
    header_from,
    to_row,
)
from aegis_cluster.client.read.search import FoundMessage
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.batch import Row

_Number = Annotated[int, Meta(ge=0)]


class Binary(Struct, forbid_unknown_fields=True):
    """Bytes."""

    base64: bytes


class NewMessage(Struct, forbid_unknown_fields=True):
    """A message. `payload` is any JSON; {"base64": …} is bytes, unless `payload_as` is "json". The
    fields from `topic` on are those of a message that was read."""

    payload: Any
    payload_as: Literal["json"] | None = None
    key: str | Binary | None = None
    headers: dict[str, str | Binary] = {}
    timestamp: Annotated[datetime, Meta(tz=True)] | None = None
    partition: _Number | None = None
    all_headers: list[tuple[str, str | Binary | None]] = []
    types: dict[str, Any] | None = None
    topic: str | None = None
    offset: _Number | None = None
    decoded: Any | UnsetType = UNSET
    decoded_key: Any | UnsetType = UNSET
    checksums: dict[str, str] = {}
    json: str | None = None
    text: str | None = None


# ---- writing


def readable(value: Any) -> Any:
    """A value for a person: bytes that are UTF-8 become text."""
    if isinstance(value, bytes):
        with suppress(UnicodeDecodeError):
            return value.decode()
    return value


def jsonable(value: Any) -> Any:
    if isinstance(value, bytes):
        return {"base64": base64.b64encode(value).decode("ascii")}
    return value


def is_wrapped(value: Any) -> bool:
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get("base64"), str)


def message_to_json(message: ReceivedMessage, *, is_exact: bool = True) -> dict[str, Any]:
    """All fields of a message, and what a search has decoded.

    is_exact: False: bytes that are UTF-8 as text.
    """
    stored = message.stored if isinstance(message, FoundMessage) else message
    key = stored.key
    payload = stored.payload
    if not is_exact:
        key = readable(key)
        payload = readable(payload)
    fields = {
        "topic": message.topic,
        "partition": message.partition,
        "offset": message.offset,
        "key": jsonable(key),
        "payload": jsonable(payload),
        "headers": {name: jsonable(content) for name, content in message.headers.items()},
        "timestamp": _time_text(message._time_ms),  # noqa: SLF001
    }
    if is_wrapped(payload):
        fields["payload_as"] = "json"
    if types := exact_json.types_in(payload):
        fields["types"] = types
    if isinstance(stored.headers, StoredHeaders):
        fields["all_headers"] = [
            [name, None if content is None else jsonable(header_from(content))]
            for name, content in stored.headers.pairs
        ]
    return fields if message is stored else fields | _decoded_fields(message, stored)


@lru_cache(maxsize=1)  # the messages of a batch often have one time
def _time_text(time_ms: int) -> str:
    return from_ms(time_ms).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _decoded_fields(message: ReceivedMessage, stored: ReceivedMessage) -> dict[str, Any]:
    """Return the decoded fields. Their `checksums` show later whether these fields were edited, or
    rather the bytes."""
    fields: dict[str, Any] = {}
    if message.key != stored.key:
        fields["decoded_key"] = message.key
    if isinstance(value := stored.payload, bytes):
        value = json_in(value) if message.payload is value else message.payload
        if not isinstance(value, bytes):
            fields["decoded"] = value
    try:
        return fields and fields | {"checksums": {name: checksum(fields[name]) for name in fields}}
    except ValueError, RecursionError:  # such as half a surrogate pair; the bytes are still shown
        return {}


def json_in(data: bytes) -> Any:
    """The object or array that a Kafka client has written; other bytes stay as they are."""
    with suppress(ValueError, RecursionError):
        if isinstance(value := exact_json.read(data), dict | list):
            return value
    return data


def checksum(value: Any) -> str:
    """Return a checksum that stays the same after a tool has sorted names, or written 19.90 as
    19.9."""
    return f"{zlib.crc32(exact_json.write(_canonical(value))):08x}"


def _canonical(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _canonical(value[name]) for name in sorted(value)}
    if isinstance(value, list):
        return [_canonical(item) for item in value]
    if isinstance(value, int | float) and not isinstance(value, bool):
        number = exact_json.decimal_of(value)
        digits = f"{number:e}".partition("e")[0].rstrip("0")
        return msgspec.Raw(f"{digits.rstrip('.')}e{number.adjusted()}" if number else "0")
    return value


# ---- reading


def is_message(value: Any) -> bool:
    """Whether this looks like a result of `message_to_json`."""
    return isinstance(value, dict) and {"topic", "offset", "key", "payload"} <= value.keys()


def read_message(fields: Any) -> NewMessage:
    """Check a JSON value. Raises `ValueError` with the end of a sentence about it."""
    new = fields if isinstance(fields, NewMessage) else _converted(fields)
    if is_wrapped(new.payload) and not new.payload_as:
        new.payload = unwrapped(new.payload)
    if new.all_headers and not new.headers and new.offset is None:  # or else they were deleted
        new.headers = {name: content or "" for name, content in new.all_headers}
    return new


def _converted(fields: Any) -> NewMessage:
    if isinstance(fields, dict) and "payload" not in fields:
        fields = fields.get("message")  # of a dead letter, a parked message, or a line of a search
    if not isinstance(fields, dict) or "payload" not in fields:
        raise ValueError(
            "is not a message: write an object with payload, and maybe key and headers"
        )
    try:
        return msgspec.convert(fields, NewMessage)
    except ValueError as error:
        if unknown := fields.keys() - NewMessage.__struct_fields__:
            raise ValueError(f"has the field {min(unknown)!r:.60}, which no message has") from None
        raise ValueError(f"is not a message: {error!s:.300}") from None


def read_message_leniently(fields: Any) -> Any:
    """A message of a file, which may have null headers, 1.0 for 1, and any time of ISO 8601."""
    if not isinstance(fields, dict):
        return fields
    fields = {n: v for n, v in fields.items() if v or n not in ("headers", "all_headers")}
    for name in ("partition", "offset"):
        if isinstance(fields.get(name), str | float):
            with suppress(ValueError):
                fields[name] = msgspec.convert(fields[name], int, strict=False)
    if fields.get("timestamp") is not None:
        try:
            time = datetime.fromisoformat(fields["timestamp"])
        except ValueError, TypeError:
            raise ValueError(
                "has a timestamp that is no time, such as 2026-01-31T12:00:00Z"
            ) from None
        fields["timestamp"] = time if time.tzinfo else time.replace(tzinfo=UTC)
    return fields


def message_from_json(fields: Any) -> Message:
    """The message to publish, from JSON or a `NewMessage`. Raises as `read_message` does."""
    new = fields if isinstance(fields, NewMessage) else read_message(fields)
    payload = exact_json.with_types(new.payload, new.types)
    return Message(plain(new.key), payload, _headers_of(new), new.timestamp)


def row_of(new: NewMessage, now_ms: int) -> Row:
    """The record of that message. Raises as `to_row` does."""
    payload = exact_json.with_types(new.payload, new.types) if new.types else new.payload
    headers = _headers_of(new) if new.headers else None
    return to_row(payload, now_ms, plain(new.key), headers, new.timestamp)


def _headers_of(new: NewMessage) -> Mapping[str, Any]:
    headers = {name: plain(content) for name, content in new.headers.items()}
    if not new.all_headers:
        return headers
    try:
        return StoredHeaders(headers, [(name, bytes_of(c)) for name, c in new.all_headers])
    except UnicodeEncodeError:
        raise ValueError("has half a character in all_headers") from None


def plain(value: str | Binary | None) -> str | bytes | None:
    return value.base64 if isinstance(value, Binary) else value


def bytes_of(value: str | Binary | None) -> bytes | None:
    content = plain(value)
    return content.encode() if isinstance(content, str) else content


def unwrapped(value: Any) -> Any:
    try:
        return base64.b64decode(value["base64"], validate=True) if is_wrapped(value) else value
    except ValueError:
        raise ValueError('has a {"base64": …} that is not base64') from None
