"""A message as a JSON object, and back: the form in which commands and HTTP show it.

The rule it protects: what was written reads back equal. Bytes become {"base64": …}; a payload that
is such an object itself is marked by `payload_as`. `all_headers` has what an object cannot hold.
"""

from __future__ import annotations

import base64
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.arguments import is_unicode
from aegis_cluster.client.message import (
    Message,
    ReceivedMessage,
    StoredHeaders,
    header_from,
    to_row,
)
from aegis_cluster.client.read.search import FoundMessage
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from collections.abc import Mapping

_FIELDS: Final = frozenset({"key", "payload", "payload_as", "headers", "all_headers", "timestamp"})
_PASSED_OVER: Final = frozenset({"topic", "partition", "offset", "decoded", "decoded_key"})
_NO_PAIRS: Final = "has all_headers that are not pairs of a name and a text, bytes or null"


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
    """All fields of a message, and what the registry has decoded. is_exact: False: bytes that are
    UTF-8 as text."""
    stored = message.stored if isinstance(message, FoundMessage) else message
    key, payload = stored.key, stored.payload
    if not is_exact:
        key, payload = readable(key), readable(payload)
    assert message.timestamp is not None
    time = message.timestamp.astimezone(UTC).isoformat(timespec="milliseconds")
    fields = {
        "topic": message.topic,
        "partition": message.partition,
        "offset": message.offset,
        "key": jsonable(key),
        "payload": jsonable(payload),
        "headers": {name: jsonable(content) for name, content in message.headers.items()},
        "timestamp": time.replace("+00:00", "Z"),
    }
    if is_wrapped(payload):
        fields["payload_as"] = "json"
    if isinstance(stored.headers, StoredHeaders):
        fields["all_headers"] = [
            [name, None if content is None else jsonable(header_from(content))]
            for name, content in stored.headers.pairs
        ]
    if message.key is not stored.key:
        fields["decoded_key"] = message.key
    if message.payload is not stored.payload:
        fields["decoded"] = message.payload
    return fields


def is_message(value: Any) -> bool:
    """Whether this looks like a result of `message_to_json`."""
    return isinstance(value, dict) and {"topic", "offset", "key", "payload"} <= value.keys()


def message_from_json(fields: Any) -> Message:
    """The message to publish. Raises `ValueError` with the end of a sentence about the object."""
    if not isinstance(fields, dict) or "payload" not in fields:
        raise ValueError(
            "is not a message: write an object with payload, and maybe key and headers"
        )
    if unknown := fields.keys() - _FIELDS - _PASSED_OVER:
        raise ValueError(f"has the field {min(unknown)!r:.60}, which no message has")
    payload, headers = fields["payload"], fields.get("headers") or {}
    if fields.get("payload_as") not in (None, "json"):
        raise ValueError('has a payload_as other than "json"')
    if not isinstance(headers, dict):
        raise ValueError("has headers that are not an object")  # noqa: TRY004
    try:
        pairs = [(name, unwrapped(content)) for name, content in fields.get("all_headers") or ()]
    except (TypeError, ValueError):
        raise ValueError(_NO_PAIRS) from None
    message = Message(
        key=unwrapped(fields.get("key")),
        payload=payload if fields.get("payload_as") else unwrapped(payload),
        headers=with_all({name: unwrapped(content) for name, content in headers.items()}, pairs),
        timestamp=_time(fields.get("timestamp")),
    )
    try:
        to_row(message, 0)
    except AegisError as error:
        raise ValueError(f"cannot be published: {error}".removesuffix(".")) from error
    return message


def with_all(headers: dict[str, Any], pairs: list[tuple[Any, Any]]) -> Mapping[str, Any]:
    """The headers, with the repeats of `all_headers`. Raises `ValueError`."""
    for name, content in pairs:
        is_text = isinstance(content, str) and is_unicode(content)
        if not (isinstance(name, str) and (is_text or isinstance(content, bytes | None))):
            raise ValueError(_NO_PAIRS)
    encoded = [(name, c.encode() if isinstance(c, str) else c) for name, c in pairs]
    return StoredHeaders(headers, encoded) if pairs else headers


def unwrapped(value: Any) -> Any:
    try:
        return base64.b64decode(value["base64"], validate=True) if is_wrapped(value) else value
    except ValueError:
        raise ValueError('has a {"base64": …} that is not base64') from None


def _time(text: Any) -> datetime | None:
    try:
        time = None if text is None else datetime.fromisoformat(text)
    except (ValueError, TypeError):
        raise ValueError("has a timestamp that is no time, such as 2026-01-31T12:00:00Z") from None
    return time if time is None or time.tzinfo else time.replace(tzinfo=UTC)
