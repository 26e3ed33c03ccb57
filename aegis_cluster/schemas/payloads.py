"""Decodes a client's messages by the cluster's registry, which it reads when one needs it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import ReceivedMessage
from aegis_cluster.errors import Forbidden, TopicNotFound, Unauthorized
from aegis_cluster.ids import SCHEMAS_TOPIC
from aegis_cluster.schemas import declared
from aegis_cluster.schemas.decoder import Decoder, Undecodable, id_in, names_a_schema
from aegis_cluster.schemas.jobs import source_of
from aegis_cluster.schemas.registry import Registry
from aegis_cluster.schemas.store import SchemaStore
from aegis_cluster.wire import exact_json

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.schemas.decoder import Codec
    from aegis_cluster.schemas.jobs import SchemaSource

_IDS_AHEAD_MAX: Final = 100
"""Other bytes begin with a zero, too, and must not each cause a request."""


def typed_value(codec: Codec, data: bytes) -> Any:
    # With `unwrap_unions`, scalars in an Avro union are not wrapped with the name of their type.
    return declared.typed(codec.read(data, unwrap_unions=True), codec.declared(data))


class Payloads(Decoder):
    """Decodes a client's payloads.

    deadline: that of one reading of the registry.
    """

    def __init__(self, session: Session, deadline: Callable[[], float]) -> None:
        super().__init__(self.source_of, self.latest_id)
        self._session = session
        self._deadline = deadline
        self._registry = Registry()
        self._refusal = ""
        self._tried: set[int] = set()
        """The ids for which the registry was read."""
        self._of_subjects: dict[str, declared.DeclaredTypes] = {}

    async def decoded(self, message: ReceivedMessage) -> ReceivedMessage:
        """The message with the JSON value of its payload, and that of its key as text."""
        key, payload, *rest = message._init_arguments()  # noqa: SLF001
        has_key = names_a_schema(key)
        has_payload = isinstance(payload, bytes)
        if not (has_key or (has_payload and names_a_schema(payload))):
            return message
        key = key.encode() if has_key and isinstance(key, str) else key
        if self._lacks(key) or self._lacks(payload):
            await self.load()
        if has_key:
            key = self.text_of(key, f"{message.topic}-key") or message.key
        if has_payload:
            payload = self.value_of(payload, f"{message.topic}-value")
        return ReceivedMessage(key, payload, *rest)

    async def typed(self, message: ReceivedMessage) -> Any:
        """The payload of a stored message, with the types that a schema or a feed declares."""
        payload = message.payload
        subject = f"{message.topic}-value"
        if of_rows := declared.of_envelope(payload):
            return declared.typed(payload, of_rows)
        if self._lacks(payload):
            await self.load()
        if subject not in self._of_subjects:
            await self.load_if_visible()
            self._of_subjects[subject] = self.declared_by(subject)
        with suppress(Undecodable, ValueError, RecursionError):
            if isinstance(payload, bytes) and names_a_schema(payload):
                return self.decode(payload, subject, typed_value)
            if types := self._of_subjects[subject]:
                value = exact_json.read(payload) if isinstance(payload, bytes) else payload
                return declared.typed(value, types)
        return payload

    async def load_for(self, values: Iterable[object]) -> None:
        """Read the registry if these stored keys or values may name newer schemas."""
        if any([*map(self._lacks, values)]):
            await self.load()

    def _lacks(self, value: object) -> bool:
        """Whether the value may name a schema that is newer than our copy of the registry."""
        if not (isinstance(value, bytes) and names_a_schema(value)):
            return False
        schema_id = id_in(value)
        if schema_id in self._tried or schema_id > self._registry.last_id + _IDS_AHEAD_MAX:
            return not self._tried
        self._tried.add(schema_id)
        return not self._registry.users_of(schema_id)

    async def load(self, deadline: float | None = None) -> None:
        """Read the registry to its end."""
        session = self._session
        deadline = deadline or self._deadline()
        self._tried.add(0)
        try:
            await session.cluster.topic(SCHEMAS_TOPIC, deadline)
            session.schemas = session.schemas or SchemaStore(session)
            self._registry = await session.schemas.current(deadline)
            self._refusal = ""
        except TopicNotFound:
            return
        except (Forbidden, Unauthorized) as error:
            self._refusal = str(error)

    async def load_if_visible(self) -> None:
        """Load the registry for plain JSON, which needs no permission on the registry. To ask for
        its topic by name would be a rejection in the audit log."""
        cluster = self._session.cluster
        if SCHEMAS_TOPIC not in cluster.metadata.topics:
            await cluster.refresh(None, self._deadline())
        if SCHEMAS_TOPIC in cluster.metadata.topics and not self._tried:
            await self.load()

    def source_of(self, schema_id: int, subject: str = "") -> SchemaSource | None:
        """The schema with this id, if there is one. It needs `load`. Raises `InvalidSchema`."""
        if self._refusal:
            self._warn(0, f"Messages with a schema stay bytes. {self._refusal}")
        versions = self._registry.users_of(schema_id, subject)
        return source_of(versions[0].schema, self._registry) if versions else None

    def latest_id(self, subject: str) -> int | None:
        versions = self._registry.versions(self._registry.qualified(subject))
        return versions[max(versions)].id if versions else None
