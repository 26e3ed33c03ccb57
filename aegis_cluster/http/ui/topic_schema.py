"""Chooses how to encode a topic's keys and payloads, by its registry subjects and newest messages.

A JSON Schema that was generated from a Python class (a model) implies JSON without a schema id.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

from aegis_cluster.client.read.search import Search, Searcher
from aegis_cluster.errors import Forbidden, Misuse
from aegis_cluster.schemas.avro.codec import ByteCursor
from aegis_cluster.schemas.decoder import PREFIX_BYTES, names_a_schema
from aegis_cluster.schemas.model import JSON, PROTOBUF
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.models.schema import is_of_a_model

if TYPE_CHECKING:
    from aegis_cluster.client.read.search import FoundMessage
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.contents import Codec

type Encode = Callable[[Any], Any]
"""Makes a key or payload of a JSON value. Raises `Misuse`, `Forbidden`."""

NEWEST: Final = 8


class TopicSchema:
    """The schemas of a topic.

    newest: the last messages that have a payload.
    """

    def __init__(self, topic: str, codec: Codec, newest: list[FoundMessage]) -> None:
        self._topic = topic
        self._codec = codec
        self._newest = newest

    @classmethod
    async def of(cls, call: HttpCall, codec: Codec) -> TopicSchema:
        """The gateway reads the messages, because a writer need not have the permission to."""
        topic = (await call.topic()).name
        newest = []
        await codec.load()
        if codec.has_schemas:
            search = Search(topic, last=NEWEST)
            deadline = partial(call.engine.deadline, None)
            found = Searcher(call.own_cluster, search, codec, deadline).run()
            newest = [message async for message in found if message.payload is not None]
        return cls(topic, codec, newest)

    def like(self, stored: Any, subject: str) -> Encode:
        """Encodes an edit of these bytes."""
        return lambda value: self._codec.encoded_like(stored, exact_json.write(value), subject)

    def encoder(self, part: Literal["key", "value"]) -> Encode | None:
        """Return the encoder, or None if this part of the messages has no schema."""
        subject = f"{self._topic}-{part}"
        if self._codec.latest_id(subject) is not None:
            return partial(self._payload if part == "value" else self._encoded, subject)
        have_ids = [message.payload is not message.stored.payload for message in self._newest]
        return self._refuse if part == "value" and have_ids and all(have_ids) else None

    def _refuse(self, _: object) -> None:
        raise Misuse(
            f"The messages of {self._topic} have schemas, but there is no subject"
            f" {self._topic}-value. Edit one of them and send it again, or send bytes."
        )

    def _encoded(self, subject: str, value: Any) -> bytes:
        data = self._codec.encoded(exact_json.write(value), subject)
        if data is None:
            raise Forbidden(f"Encoding this needs the permission `read` on subject {subject}.")
        return data

    def _payload(self, subject: str, value: Any) -> Any:
        stored = [message.stored.payload for message in self._newest]
        with_ids = [data for data in stored if isinstance(data, bytes) and names_a_schema(data)]
        _, source = self._codec.latest(subject) or (0, None)
        if source and source.kind == PROTOBUF and with_ids and (head := _head(with_ids[-1])):
            return self.like(head, subject)(value)
        data = self._encoded(subject, value)
        if not source or source.kind != JSON or with_ids:
            return data
        if stored:  # JSON without an id, as the others are
            return data[PREFIX_BYTES:] if isinstance(stored[-1], bytes) else value
        return value if is_of_a_model(exact_json.read(source.text)) else data


def _head(data: bytes) -> bytes:
    """An empty Protobuf message of the same type, unless that is the first of its file."""
    cursor = ByteCursor(data[PREFIX_BYTES:])
    try:
        path = [cursor.count() for _ in range(cursor.count())]
    except ValueError, IndexError:
        return b""
    return b"" if path in ([], [0]) else data[: PREFIX_BYTES + cursor.at]
