"""The dashboard's route that sends a message, or a stored one again with changes.

The rule it protects: what is not changed stays as it is stored, and what is typed is encoded in the
schema of the stored message or of the topic, so the readers of the topic can read it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec import UNSET

from aegis_cluster.client.message_json import (
    Binary,
    NewMessage,
    bytes_of,
    is_message,
    json_in,
    message_to_json,
    read_message,
    unwrapped,
)
from aegis_cluster.client.resending import Partitions
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.errors import Misuse
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data.calls import answer
from aegis_cluster.http.data.publishing import messages_of
from aegis_cluster.http.data.shapes import Problem, Receipt
from aegis_cluster.http.ui import searching, shapes
from aegis_cluster.http.ui.contents import Codec
from aegis_cluster.http.ui.topic_schema import TopicSchema
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from starlette.responses import Response

    from aegis_cluster.client.read.search import FoundMessage
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.data.publishing import HttpPublisher
    from aegis_cluster.http.ui.watch import ClusterMonitor


async def send(
    publishing: HttpPublisher, watch: ClusterMonitor, call: HttpCall
) -> Receipt | Response:
    items = await call.parse_body(Any)
    is_exported = len(items) == 1 and is_message(items[0])
    (message,) = await messages_of(call, items) if is_exported else [await _drafted(call)]
    outcome = await publishing.store(call, [message])
    return answer(outcome, outcome.error_code) if isinstance(outcome, Problem) else outcome[0]


async def _drafted(call: HttpCall) -> NewMessage:
    (draft,) = await call.parse_body(shapes.Draft)
    codec = Codec(call)
    given = sum(field is not UNSET for field in (draft.payload, draft.json, draft.text))
    if given > 1 or not (given or draft.like):
        raise Misuse("Give one of `payload`, `json` and `text`.")
    message = NewMessage(None)
    original = None
    if draft.like is not None:
        request_access(call.request).require(
            Permission(Operation.READ, Kind.TOPIC, draft.like.topic)
        )
        original = await searching.at(call, codec, await call.topic(draft.like.topic), draft.like)
        message = read_message(message_to_json(original.stored))
        message.partition = await Partitions(await call.topic(), call.topic).of(message)
        message.timestamp = None
    edit = _Edit(call.topic_name, draft, message, original, await TopicSchema.of(call, codec))
    key = edit.key()
    if draft.partition is not None or bytes_of(key) != bytes_of(message.key):
        message.partition = draft.partition
    message.key = key
    message.payload = edit.payload()
    message.headers = edit.headers()
    return message


class _Edit:
    """The parts of the message to send.

    before: the original, or an empty message.
    """

    def __init__(
        self,
        topic: str,
        draft: shapes.Draft,
        before: NewMessage,
        original: FoundMessage | None,
        schema: TopicSchema,
    ) -> None:
        self._draft = draft
        self._before = before
        self._original = original
        self._schema = schema
        self._is_moved = before.topic not in (None, topic)
        self._is_original_topic = topic in (before.topic, before.headers.get(letter_headers.TOPIC))

    def headers(self) -> dict[str, str | Binary]:
        headers = self._before.headers if self._draft.headers is UNSET else self._draft.headers
        if self._is_moved:
            return {n: c for n, c in headers.items() if not n.startswith(letter_headers.PREFIX)}
        return headers

    def key(self) -> str | Binary | None:
        key = self._draft.key
        original = self._original
        encode = self._schema.encoder("key")
        if key is UNSET or key == self._before.key:
            return self._before.key
        if original is not None and original.key != original.stored.key:
            encode = self._schema.like(bytes_of(self._before.key), f"{original.topic}-key")
        if encode is None or not isinstance(key, str):
            return key
        return Binary(_of_text(encode, key))

    def payload(self) -> Any:
        draft = self._draft
        original = self._original
        stored = self._before.payload
        encode = self._schema.encoder("value")
        has_schema = original is not None and original.payload is not original.stored.payload
        if has_schema and (self._is_original_topic or encode is None):
            encode = self._schema.like(stored, f"{self._before.topic}-value")
        if draft.text is not UNSET:
            return draft.text.encode() if encode is None else _of_text(encode, draft.text)
        if draft.json is not UNSET:
            value = _value(draft.json)
            encode = encode or (exact_json.write if isinstance(stored, bytes) else None)
        elif draft.payload is not UNSET:
            value = draft.payload if draft.payload_as else _unwrapped(draft.payload)
        elif original is None or self._is_original_topic or self._schema.encoder("value") is None:
            return stored
        else:
            value = original.payload
            value = json_in(value) if isinstance(value, bytes) else value
        return value if encode is None or isinstance(value, bytes | None) else encode(value)


def _of_text(encode: Callable[[Any], Any], text: str) -> Any:
    """Text is a string if the schema takes one, and JSON otherwise."""
    try:
        return encode(text)
    except Misuse:
        value: Any = text
        with suppress(Misuse):
            value = _value(text)
        return encode(value)


def _value(text: str) -> Any:
    try:
        return exact_json.read(text)
    except (ValueError, RecursionError) as error:
        raise Misuse(f"The payload is not JSON: {error!s:.300}.") from None


def _unwrapped(payload: Any) -> Any:
    try:
        return unwrapped(payload)
    except ValueError as error:
        raise Misuse(f"The message {error}.") from None
