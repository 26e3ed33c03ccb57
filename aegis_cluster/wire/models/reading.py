"""Makes values of a program's type from the payloads of records.

The rule it protects: a reader with a type gets a value of this type, or `CorruptRecord`, whatever
the record holds and whatever the type's own checks raise.
"""

from __future__ import annotations

from copy import copy
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.printable import visible
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.wire.models.composed import reader_of
from aegis_cluster.wire.models.kinds import name_of
from aegis_cluster.wire.models.misfit import Misfit
from aegis_cluster.wire.payload import decode_payload, encode_payload

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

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
        except Exception as error:
            hint = (
                "Give a dataclass, a msgspec struct or a model of Pydantic 2, or a list or union."
            )
            if isinstance(error, NameError):
                hint = "Define or import the types of its fields at the top of its module."
            why = str(error).partition("\n")[0].rstrip(".")
            raise Misuse(f"type is {self.name}, which cannot be used: {why}. {hint}") from error

    def __repr__(self) -> str:
        return self.name

    def decode(self, value: bytes | None, headers: Sequence[Header] = ()) -> Any:
        """The value of a record. Bytes and text are read as JSON too, since Kafka's clients do not
        say what they write. Raises `CorruptRecord`."""
        try:
            if value is None:
                return self._nothing()
            if self.kind is str or self.kind is bytes:
                return self._plain(decode_payload(value, headers))
            if value[:1] == b"\0":
                value = value[_SCHEMA_ID_BYTES:]
            return self._read(value)
        except Exception as error:
            why = visible(f"{Misfit.of(error)!s:.600}")
            raise CorruptRecord(f"the payload does not fit {self.name}: {why}") from error

    def convert(self, payload: Any) -> Any:
        """The same for a payload that is decoded already. Also raises `UnsupportedPayload`."""
        return self.decode(*encode_payload(payload))

    def or_none(self) -> Model:
        """The same type for a table, in which None deletes a key."""
        twin = copy(self)
        twin._takes_none = True
        return twin

    def _nothing(self) -> Any:
        if self._takes_none:
            return None
        try:
            return self._read(b"null")
        except Exception as error:
            reason = f"it is None, which deletes a key; type={self.name} | None accepts that"
            raise Misfit(reason) from error

    def _plain(self, payload: Any) -> Any:
        if self.kind is str and isinstance(payload, bytes):
            return payload.decode()
        if not isinstance(payload, self.kind):
            raise Misfit(f"it is of type {type(payload).__name__}")
        return payload


def model_of(kind: Any) -> Model:
    """The model for the argument `type`, which channels give as a model. Raises `Misuse`."""
    if isinstance(kind, Model):
        return kind
    return _of_class(kind) if isinstance(kind, type) else Model(kind)


_of_class: Final[Callable[[Any], Model]] = lru_cache(1024)(Model)
"""Only classes are remembered: `int | str` equals `str | int`, and some types have no hash."""
