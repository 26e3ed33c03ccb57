"""Makes values of a program's type from the payloads of records.

The rule it protects: a reader with a type gets a value of this type, or `CorruptRecord`, whatever
the record holds and whatever the type's own checks raise."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import copy
from datetime import timedelta
from enum import Enum
from functools import cached_property, lru_cache, partial
from types import NoneType
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.wire import exact_json
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.models.checking import differences
from aegis_cluster.wire.models.composed import UnionReader, reader_of
from aegis_cluster.wire.models.foreign import Branch as Branch
from aegis_cluster.wire.models.foreign import Prepared, as_written, has_bytes, with_own_texts
from aegis_cluster.wire.models.hints import all_parts, class_of, conforms, is_union
from aegis_cluster.wire.models.kinds import is_model, name_of
from aegis_cluster.wire.models.mismatch import Mismatch
from aegis_cluster.wire.models.planning import plan_of
from aegis_cluster.wire.models.schema import types_of_fields
from aegis_cluster.wire.models.unions import HAS_NAMES, members
from aegis_cluster.wire.payload import (
    IS_JSON,
    IS_TEXT,
    declaration_in,
    declared_types,
    decode_payload,
    encode_payload,
)

if TYPE_CHECKING:
    from aegis_cluster.wire.payload import Header

_SCHEMA_ID_BYTES: Final = 5
"""Confluent's serializers write a zero and the id of a schema before the JSON."""


class Model:
    """A type that a program has given as `type=`. Raises `Misuse` if JSON cannot be read as it."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self._takes_none = False
        self.name = name_of(kind)
        try:
            self._read = reader_of(kind)
            parts = all_parts(kind)
            self._members = members(kind).kinds
        except Exception as error:
            hint = (
                "Give a dataclass, a msgspec struct or a model of Pydantic 2, or a list or union."
            )
            if isinstance(error, NameError):
                hint = "Define or import the types of its fields at the top of its module."
            why = str(error).partition("\n")[0].rstrip(".")
            raise Misuse(f"type is {self.name}, which cannot be used: {why}. {hint}") from error
        self._has_models = any(is_model(class_of(part)) for part in parts)
        self._is_only_models = all(
            is_model(class_of(member)) or member is NoneType for member in self._members
        )
        self._unions = [members(part) for part in parts if is_union(part)]
        self._has_text_or_other = any(
            str in union.kinds and len(union.kinds) > 1 + (NoneType in union.kinds)
            for union in self._unions
        )
        self._texts = types_of_fields(kind) if bytes in parts or timedelta in parts else None
        """The types of the fields, if some are bytes or durations, which JSON holds as text."""

    def __repr__(self) -> str:
        return self.name

    def decode(self, value: bytes | None, headers: Sequence[Header] = ()) -> Any:
        """The value of a record. Bytes and text are read as JSON too, since Kafka clients do not
        say what they write. Raises `CorruptRecord`."""
        try:
            if value is None:
                return self._nothing()
            if self.kind is str or self.kind is bytes:
                return self._plain(decode_payload(value, headers))
            if self._is_only_models or IS_JSON in headers:
                return self._json(value, headers)
            return self._text(value) if IS_TEXT in headers else self._unmarked(value)
        except Exception as error:
            why = escape_controls(f"{Mismatch.of(error)!s:.600}")
            raise CorruptRecord(f"the payload does not fit {self.name}: {why}") from error

    def plain_reader(self, headers: Sequence[Header]) -> Callable[[bytes], Any] | None:
        """The function that reads JSON with these headers, if `decode` adds nothing to its
        results. Where it fails, ask `decode`."""
        if self._texts and declared_types(headers) != self._texts:
            return None
        if type(self._read) is UnionReader:
            name = declaration_in(headers).name
            return partial(self._read, name=name) if self._is_only_models else None
        is_dict = class_of(self.kind) is dict and not self._has_text_or_other
        is_plain = is_dict and IS_TEXT not in headers and not declaration_in(headers).values
        return self._read if is_plain or self._is_only_models else None

    def convert(self, payload: Any, *, omits_none: bool = False) -> Any:
        """Convert a payload that is decoded already, in which a dict may name its union member.

        omits_none: its format has no null.

        Also raises `UnsupportedPayload`.
        """
        prepared = Prepared(payload, self.kind, omits_none=omits_none)
        model = self._with_nan if prepared.has_nan else self
        token = HAS_NAMES.set(prepared.has_names)
        try:
            return model.decode(*encode_payload(prepared.value))
        finally:
            HAS_NAMES.reset(token)

    def check(self, payload: Any) -> None:
        """Check a payload. Raises `CorruptRecord` if a reader would not get this payload, or would
        get a member of a union in the place of another class. Also raises `UnsupportedPayload`."""
        if not self._is_planned(payload):
            self.check_encoded(payload, *encode_payload(payload))

    def check_encoded(self, payload: Any, value: bytes | None, headers: Sequence[Header]) -> None:
        """Do `check` for a payload whose encoding the caller has."""
        if self._is_planned(payload):
            return
        again = self.decode(value, headers)
        # A union is a choice if several members are JSON objects, or several are arrays.
        choices = [
            class_of(member) for union in self._unions if union.is_choice for member in union.kinds
        ]
        if choices:
            for written, read, _ in differences(payload, again):
                had = type(written)
                has = type(read)
                if (
                    is_model(had)
                    and is_model(has)
                    and has in choices
                    and had.__name__ != has.__name__
                ):
                    raise CorruptRecord(
                        f"the payload does not fit {self.name}: {had.__name__} would be read as"
                        f" {has.__name__}"
                    )

    def _is_planned(self, payload: Any) -> bool:
        """Whether the payload is a model of exactly this class that certainly comes back equal."""
        is_own = type(payload) is self.kind and self._is_only_models
        return is_own and codec.fits(plan_of(self.kind), payload)

    @cached_property
    def _with_nan(self) -> Model:
        variant: Model = copy(self)
        with suppress(TypeError):  # a class that only msgspec reads, which then names the field
            variant._read = reader_of(self.kind, takes_nan=True)
        return variant

    def _json(self, data: bytes, headers: Sequence[Header] = ()) -> Any:
        if data[:1] == b"\0":
            data = data[_SCHEMA_ID_BYTES:]
        read = self._read
        if type(read) is UnionReader:
            read = partial(read, name=declaration_in(headers).name)
        result = self._converted(read, data, headers) if self._texts else read(data)
        if self._is_only_models or IS_JSON not in headers:
            return result
        declaration = declaration_in(headers)
        if declaration.values or (self._has_text_or_other and not declaration.model):
            return as_written(result, decode_payload(data, headers), self.kind)
        return result

    def _converted(
        self, read: Callable[[bytes], Any], data: bytes, headers: Sequence[Header]
    ) -> Any:
        """Read bytes and durations, which the writer's library may encode as other text."""
        written = declared_types(headers)
        if written == self._texts or not has_bytes(written):
            with suppress(Exception):
                return read(data)
        return read(exact_json.write(with_own_texts(exact_json.read(data), written, self._texts)))

    def _text(self, data: bytes) -> Any:
        """Text is itself if the type takes that, and otherwise JSON."""
        text = data.decode()
        try:
            result = self._read(exact_json.write(text))
        except Exception:  # noqa: BLE001 - a model's own checks raise anything
            return self._json(data)
        if result != text and conforms(text, self.kind):
            return text
        if not isinstance(result, str | Enum):
            with suppress(Exception):
                return self._json(data)
        if isinstance(result, bytes):
            raise Mismatch("it is of type str")
        return result

    def _unmarked(self, data: bytes) -> Any:
        """Bytes, or whatever a Kafka client has written."""
        if bytes in self._members and not self._has_models:
            return data
        try:
            result = self._json(data)
        except Exception:
            if conforms(data, self.kind):
                return data
            if str in self._members:
                return data.decode()
            raise
        return data if isinstance(result, bytes) else result

    def or_none(self) -> Model:
        """Return this type for a table, in which None deletes a key."""
        variant: Model = copy(self)
        variant._takes_none = True
        return variant

    def _nothing(self) -> Any:
        if self._takes_none:
            return None
        try:
            return self._read(b"null")
        except Exception as error:
            reason = f"it is None, which deletes a key; type={self.name} | None accepts that"
            raise Mismatch(reason) from error

    def _plain(self, payload: Any) -> Any:
        if self.kind is str and isinstance(payload, bytes):
            return payload.decode()
        if not isinstance(payload, self.kind):
            raise Mismatch(f"it is of type {type(payload).__name__}")
        return payload


def model_of(kind: Any) -> Model:
    """The model for the argument `type`, which may be a `Model` already. Raises `Misuse`."""
    if isinstance(kind, Model):
        return kind
    return _of_class(kind) if isinstance(kind, type) else Model(kind)


_of_class: Final[Callable[[Any], Model]] = lru_cache(1024)(Model)
"""Only classes are remembered: `int | str` equals `str | int`, and some types have no hash."""
