"""Decodes and encodes keys and payloads as a registry's serializers write them.

They begin with a zero byte and the id of their schema in four bytes. A subject, such as
`orders-value`, says in which context (namespace of the registry) that id counts. Every format has
one JSON form, and declares the types of its parts beside it. Searches, SQL, typed readers and the
dashboard all use these two.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import Misuse
from aegis_cluster.schemas.avro.codec import AvroCodec
from aegis_cluster.schemas.json.codec import JsonCodec
from aegis_cluster.schemas.model import AVRO, JSON, InvalidSchema

if TYPE_CHECKING:
    from aegis_cluster.schemas.declared import DeclaredTypes
    from aegis_cluster.schemas.jobs import SchemaSource

T = TypeVar("T")

PREFIX_BYTES: Final = 5

log = logging.getLogger(__name__)


class Codec(Protocol):
    """One schema.

    data: what follows the id. The Avro, JSON and Protobuf libraries each raise their own errors
        for wrong data.
    """

    def read(self, data: bytes, *, unwrap_unions: bool = False) -> Any:
        """The JSON value.

        unwrap_unions: only records name their branch, so other values keep a type.
        """

    def json(self, data: bytes, *, unwrap_unions: bool = False) -> bytes:
        """The JSON value, as text."""

    def write(self, text: bytes, like: bytes | None) -> bytes:
        """Encode JSON.

        like: the data of which this JSON is an edit.
        """

    def name(self, data: bytes) -> str:
        """The name of the record or message, if it has one."""

    def declared(self, data: bytes) -> DeclaredTypes:
        """The types of the bare value; the same object each time."""


class Undecodable(Exception):
    """A payload cannot be decoded; the message says why."""


def names_a_schema(value: object) -> bool:
    if isinstance(value, str):  # a key that happens to be UTF-8
        return len(value) >= PREFIX_BYTES - 1 and value[0] == "\0"
    return isinstance(value, bytes) and len(value) >= PREFIX_BYTES and value[0] == 0


def id_in(data: bytes) -> int:
    return int.from_bytes(data[1:PREFIX_BYTES])


class Decoder:
    """Decodes by a registry's schemas.

    find: gives the schema with an id, for a subject.
    latest_id: that of a subject's newest.
    """

    def __init__(
        self,
        find: Callable[[int, str], SchemaSource | None],
        latest_id: Callable[[str], int | None] = lambda _: None,
    ) -> None:
        self._find = find
        self._latest_id = latest_id
        self._codecs: dict[tuple[int, str], Codec | str] = {}
        """The codec of each schema, or why it cannot be used."""
        self._warned: set[int] = set()

    def _warn(self, schema_id: int, sentence: str) -> None:
        if schema_id not in self._warned:
            self._warned.add(schema_id)
            log.warning("%.500s", sentence)

    def codec(self, schema_id: int, subject: str) -> Codec:
        """Return the codec of a schema. Raises `Undecodable`."""
        key = schema_id, subject
        if key not in self._codecs:
            try:
                if source := self._find(*key):
                    self._codecs[key] = _codec(source)
            except Exception as error:  # noqa: BLE001  # each library has its own
                self._codecs[key] = f"Schema {schema_id} cannot be used: {_why(error)}."
                self._warn(schema_id, str(self._codecs[key]))
        codec = self._codecs.get(key) or (
            f"The registry has no schema {schema_id} for {subject} that this user may read."
        )
        if isinstance(codec, str):
            raise Undecodable(codec)
        return codec

    def decode(self, data: bytes, subject: str, read: Callable[[Codec, bytes], T]) -> T:
        """Return the result of `read` for bytes that name a schema. Raises `Undecodable`."""
        codec = self.codec(id_in(data), subject)
        try:
            return read(codec, data[PREFIX_BYTES:])
        except Exception as error:  # noqa: BLE001  # each library has its own, for any bytes
            why = f"A message cannot be decoded by schema {id_in(data)}. {_why(error)}."
            self._warn(id_in(data), why)
            raise Undecodable(why) from None

    def value_of(self, data: bytes, subject: str = "") -> Any:
        """The JSON value; the bytes themselves if they cannot be decoded."""
        if names_a_schema(data):
            with suppress(Undecodable):
                return self.decode(data, subject, lambda codec, rest: codec.read(rest))
        return data

    def json_of(self, data: bytes, subject: str = "") -> bytes | None:
        """The text of that value; None if there is none."""
        if names_a_schema(data):
            with suppress(Undecodable):
                return self.decode(data, subject, lambda codec, rest: codec.json(rest))
        return None

    def text_of(self, data: bytes, subject: str = "") -> str | None:
        """The value's text in one line, and a string without its quotes."""
        if (text := self.json_of(data, subject)) is None:
            return None
        line = msgspec.json.format(text, indent=-1)
        return str(msgspec.json.decode(line)) if line.startswith(b'"') else line.decode()

    def latest(self, subject: str) -> tuple[int, SchemaSource] | None:
        """The newest schema of a subject, with its id."""
        with suppress(InvalidSchema):
            if (number := self._latest_id(subject)) and (source := self._find(number, subject)):
                return number, source
        return None

    def declared_by(self, subject: str, *, of_any_format: bool = False) -> DeclaredTypes:
        """The types for JSON without an id: those of the subject's JSON Schema."""
        latest = self.latest(subject)
        if latest is not None and (of_any_format or latest[1].kind == JSON):
            with suppress(Undecodable):
                return self.decode(_prefix(latest[0]), subject, lambda c, rest: c.declared(rest))
        return None

    def encoded(self, text: str | bytes, subject: str) -> bytes | None:
        """JSON in the newest schema of a subject; None if it has none. Raises `Misuse`."""
        latest = self.latest(subject)
        return None if latest is None else self._written(latest[0], subject, text, None)

    def encoded_like(self, stored: bytes, text: str | bytes, subject: str = "") -> bytes:
        """Edited JSON in the schema of the stored bytes. Raises `Misuse`."""
        return self._written(id_in(stored), subject, text, stored[PREFIX_BYTES:])

    def _written(self, number: int, subject: str, text: str | bytes, like: bytes | None) -> bytes:
        try:
            data = text.encode() if isinstance(text, str) else text
            return _prefix(number) + self.codec(number, subject).write(data, like)
        except Undecodable as error:
            raise Misuse(str(error)) from None
        except Exception as error:  # noqa: BLE001  # each library has its own
            raise Misuse(f"The value does not fit schema {number}: {_why(error)}.") from None


def _prefix(schema_id: int) -> bytes:
    return schema_id.to_bytes(PREFIX_BYTES)


def _why(error: Exception) -> str:
    if isinstance(error, ImportError):
        return f"it needs `{install_command('http')}`"
    return f"{error!s:.500}".rstrip(".") or type(error).__name__


def _codec(source: SchemaSource) -> Codec:
    if source.kind == AVRO:
        return AvroCodec(source)
    if source.kind == JSON:
        return JsonCodec(source)
    from aegis_cluster.schemas.protobuf.codec import ProtobufCodec  # of the extra `http`

    return ProtobufCodec(source)
