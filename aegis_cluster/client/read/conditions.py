"""The conditions by which a search selects messages."""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import StoredHeaders, header_from
from aegis_cluster.client.read.comparisons import BASE64, Comparisons, is_same, meets, values_at
from aegis_cluster.errors import Misuse
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.wire.records import Record

_LIKE_JSON: Final = re.compile(r'["\[\]{},:\\]')


@dataclass(frozen=True, slots=True)
class Conditions:
    """The conditions that a message has to meet; see `StreamingEngine.find`. Raises `Misuse`."""

    key: str | bytes | None = None
    headers: Mapping[str, str | bytes | Comparisons | None] = field(default_factory=dict)
    text: str | None = None
    fields: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not isinstance(self.key, str | bytes | None):
            raise Misuse(f"key is {self.key!r:.60}; give str or bytes.")
        if self.text is not None:
            arguments.instance(self.text, str, "text", "give the text to look for")
        for what, given in (("headers", self.headers), ("fields", self.fields)):
            arguments.instance(given, Mapping, what, "give a mapping of names to values")
            for name in given:
                arguments.instance(name, str, f"A name in {what}", "give text")
        if not all(isinstance(v, str | bytes | Comparisons | None) for v in self.headers.values()):
            raise Misuse("The values of headers are str, bytes, or None for any value.")

    def may_match(self, record: Record) -> bool:
        """False if its bytes show that it does not, which saves decoding it. Schemas, which begin
        with a zero, and escapes hide what the bytes stand for."""
        key = record.key or b""
        if self.key is not None and key[:1] != b"\0" and not is_same(key, self.key):
            return False
        if self.text is None or _LIKE_JSON.search(self.text):
            return True
        parts = [name.encode() + b" " + (content or b"") for name, content in record.headers]
        text = b" ".join((key, record.value or b"", *parts)).decode(errors="replace")
        return "\0" in text or "\\" in text or self.text.casefold() in text.casefold()

    def matches(
        self, message: ReceivedMessage, stored: ReceivedMessage | None = None, typed: Any = None
    ) -> bool:
        """Whether a message matches.

        message: as it is shown.
        stored: before it was decoded.
        typed: its payload with the declared types, if it has any.
        """
        stored = stored or message
        if self.key is not None and not meets([message.key, stored.key], self.key):
            return False
        for name, wanted in self.headers.items():
            values = [value for its_name, value in _headers(message) if its_name == name]
            if not (values if wanted is None else meets(values, wanted)):
                return False
        if self.text is None and not self.fields:
            return True
        payload = as_json(message.payload)
        for path, wanted in self.fields.items():
            if not meets(_values(payload, typed, path), wanted):
                return False
        return self.text is None or _has_text(message, stored, payload, self.text)


def as_json(payload: Any) -> Any:
    """Kafka clients do not say that their bytes are JSON, and some write NaN into it."""
    if type(payload) is not dict and isinstance(payload, bytes | str):
        with suppress(ValueError, RecursionError):
            try:
                value = exact_json.read(payload)
            except ValueError:
                value = json.loads(payload)
            if isinstance(value, dict | list):
                return value
    return payload


def _headers(message: ReceivedMessage) -> list[tuple[str, Any]]:
    if isinstance(message.headers, StoredHeaders):
        return [(name, header_from(content)) for name, content in message.headers.pairs]
    return list(message.headers.items())


def _values(payload: Any, typed: Any, path: str) -> list[Any]:
    """The values in their types, and the text that is shown for them as bytes: so it can be equal
    to a condition, but is never less or greater."""
    shown = values_at(payload, path)
    if typed is None or not (values := values_at(typed, path)):
        return shown
    return values + [v.encode(errors="replace") if isinstance(v, str) else v for v in shown]


def _has_text(message: ReceivedMessage, stored: ReceivedMessage, payload: Any, text: str) -> bool:
    wanted = text.casefold()
    parts = [message.key, payload, *map(list, _headers(message))]
    if payload is not message.payload:
        parts.append(message.payload)
    if wanted.startswith(BASE64):
        binary = (stored.key, stored.payload, *message.headers.values())
        parts += [BASE64 + b64encode(part).decode() for part in binary if isinstance(part, bytes)]
    if any(wanted in part.casefold() for part in _texts(parts)):
        return True
    return bool(_LIKE_JSON.search(wanted)) and _is_in_json(payload, wanted)


def _is_in_json(payload: Any, wanted: str) -> bool:
    """Logs, commands and the dashboard each put their own white space into JSON."""
    if isinstance(payload, bytes | None):
        return False
    with suppress(ValueError, RecursionError):
        written = json.dumps(payload) if "\\u" in wanted else exact_json.write(payload).decode()
        return _squeezed(wanted) in _squeezed(written.casefold())
    return False


def _squeezed(text: str) -> str:
    return re.sub(r" ?([\[\]{},:]) ?", r"\1", " ".join(text.split()))


def _texts(parts: list[Any]) -> Iterator[str]:
    """All names and values, as text."""
    ahead = [part for part in parts if part is not None]
    while ahead:
        value = ahead.pop()
        if isinstance(value, dict):
            ahead += [*value, *value.values()]
        elif isinstance(value, list):
            ahead += value
        elif isinstance(value, bytes):
            yield value.decode(errors="replace")
        else:
            yield value if isinstance(value, str) else exact_json.write(value).decode()
