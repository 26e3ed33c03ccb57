"""Decodes records for readers with `type=`."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from aegis_cluster.basics.text.suggestions import is_series
from aegis_cluster.client.fixed_messages import frozen_message, list_in_lockstep
from aegis_cluster.client.message import Message, ReceivedMessage, from_record
from aegis_cluster.errors import CorruptRecord, UnsupportedPayload
from aegis_cluster.wire.payload import decode_key
from aegis_cluster.wire.records import Decoders

if TYPE_CHECKING:
    from inspect import BoundArguments

    from aegis_cluster.client.message import Redelivery
    from aegis_cluster.client.read.filters import EventFilter
    from aegis_cluster.wire.models.reading import Model
    from aegis_cluster.wire.payload import Header
    from aegis_cluster.wire.records import Record


class Schemas(Protocol):
    """The schema registry, for one reader."""

    is_behind: bool
    """Nothing may be decoded before `load`."""

    def note(self, topic: str, values: Iterable[bytes | None]) -> None:
        """Note values that are to be decoded."""

    async def load(self, deadline: float | None = None) -> None:
        """Read the registry if it is behind. Raises `RequestTimeout`, `Unavailable`."""

    def decode(
        self, model: Model, topic: str, value: bytes | None, headers: Sequence[Header]
    ) -> Any:
        """Decode a value by its schema. Raises `CorruptRecord`."""


class TypedDecoder:
    """A reader's type. Messages that its filter leaves out by key or header need not fit it, so
    that a topic may have several types."""

    def __init__(
        self, model: Model, schemas: Schemas, event_filter: EventFilter | None = None
    ) -> None:
        self.model = model
        self.schemas = schemas
        self.filter = event_filter

    async def prepare(self, topic: str, records: Iterable[Record], deadline: float) -> None:
        """Get the schemas that `message` needs for these."""
        self.schemas.note(topic, [record.value for record in records])
        await self.schemas.load(deadline)

    def decoders(self, topic: str) -> Decoders:
        """Return the codec's functions for a topic's records. They do not apply the filter."""
        decode = partial(self.schemas.decode, self.model, topic)
        return Decoders(decode_key, decode, self.model.plain_reader)

    def message(
        self, topic: str, partition: int, record: Record, source: Redelivery | None = None
    ) -> ReceivedMessage[Any]:
        """Decode a record as the reader's type. Raises `CorruptRecord`."""
        message = from_record(topic, partition, record, source, _left_out)
        if self.filter is None or self.filter._matches_envelope(message):  # noqa: SLF001
            message._payload = self.schemas.decode(self.model, topic, record.value, record.headers)  # noqa: SLF001
        return message

    def apply_to(self, call: BoundArguments) -> None:
        """Give this type to a channel's call that reads, and check what one publishes. Raises
        `UnsupportedPayload`."""
        given = call.arguments
        if "type" in call.signature.parameters and given.get("type") is None:
            given["type"] = self.model
        if "message" in given:
            self._check(given["message"])
        if is_series(given.get("messages")):
            messages = map(self._checked, given["messages"])
            if is_series(given.get("keys")) and not isinstance(given["keys"], Collection):
                given["messages"], given["keys"] = list_in_lockstep(messages, given["keys"])
            else:
                given["messages"] = list(messages)

    def _checked(self, message: Any) -> Any:
        self._check(message)
        # Encode it now, so that later changes of the object have no effect.
        return frozen_message(message)

    def _check(self, message: Any) -> None:
        try:
            self.model.check(message.payload if isinstance(message, Message) else message)
        except CorruptRecord as error:
            raise UnsupportedPayload(f"Nothing is published, because {error}.") from error


def _left_out(value: object, headers: object) -> None:
    return None
