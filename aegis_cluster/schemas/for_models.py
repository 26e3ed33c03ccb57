"""Gives readers with `type=` the values of Avro and Protobuf.

A reader decodes without waiting. So it first shows its records to `note`, and calls `load` if they
name a schema that is not known yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.errors import CorruptRecord, MessageTooLarge, UnsupportedPayload
from aegis_cluster.schemas.avro.codec import AvroCodec
from aegis_cluster.schemas.declared import UNION_BRANCH_FIELD, DeclaredTypes, nested_type
from aegis_cluster.schemas.decoder import PREFIX_BYTES, Undecodable, id_in, names_a_schema
from aegis_cluster.schemas.json.codec import JsonCodec
from aegis_cluster.schemas.payloads import Payloads, typed_value
from aegis_cluster.wire.models.reading import Branch
from aegis_cluster.wire.payload import IS_TEXT

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.schemas.decoder import Codec
    from aegis_cluster.wire.models.reading import Model
    from aegis_cluster.wire.payload import Header


class ModelDecoder:
    """See `client.read.typed.Schemas`."""

    def __init__(self, session: Session) -> None:
        self._payloads = Payloads(session, partial(session.deadline, None))
        self._known: set[tuple[str, int]] = set()
        self._notes = 0
        self.is_behind = False

    def note(self, topic: str, values: Iterable[bytes | None]) -> None:
        if any(
            names_a_schema(value)
            and (topic, id_in(value)) not in self._known
            and not _is_json(value)
            for value in values
            if value and not value[0]
        ):
            self._notes += 1
            self.is_behind = True

    async def load(self, deadline: float | None = None) -> None:
        while self.is_behind:
            notes = self._notes
            await self._payloads.load(deadline)
            self.is_behind = notes != self._notes

    def decode(
        self, model: Model, topic: str, value: bytes | None, headers: Sequence[Header]
    ) -> Any:
        if not value or value[0] or not names_a_schema(value):
            return model.decode(value, headers)
        if model.kind is bytes or IS_TEXT in headers or _is_json(value):
            return model.decode(value, headers)
        subject = f"{topic}-value"
        try:
            codec = self._payloads.codec(id_in(value), subject)
        except Undecodable as error:
            with suppress(CorruptRecord):  # it may be JSON with the id of another registry
                return model.decode(value, headers)
            raise _mismatch(model, error) from error
        self._known.add((topic, id_in(value)))
        if isinstance(codec, JsonCodec) and model.kind is not str:
            return model.decode(value, headers)
        try:
            decoded = self._payloads.decode(value, subject, _value)
            return model.convert(decoded, omits_none=not isinstance(codec, AvroCodec | JsonCodec))
        except (Undecodable, UnsupportedPayload, MessageTooLarge, RecursionError) as error:
            raise _mismatch(model, error) from error


def _is_json(value: bytes) -> bool:
    """A JSON object needs neither the registry nor a permission for it."""
    with suppress(ValueError, RecursionError):
        data = value[PREFIX_BYTES:]
        return data.startswith(b'{"') and bool(msgspec.json.decode(data, type=msgspec.Raw))
    return False


def _mismatch(model: Model, error: Exception) -> CorruptRecord:
    return CorruptRecord(
        f"the payload does not fit {model.name}: {escape_controls(str(error).rstrip('.'))}"
    )


def _value(codec: Codec, data: bytes) -> Any:
    return _with_branches(typed_value(codec, data), codec.declared(data), codec.name(data))


def _with_branches(value: Any, declared: DeclaredTypes, name: str = "") -> Any:
    """Copy a value, with a `Branch` for each record that has the name of its type."""
    if isinstance(value, list):
        return [_with_branches(item, nested_type(declared)) for item in value]
    if not isinstance(value, dict):
        return float(value) if isinstance(value, float) else value
    fields = {key: _with_branches(item, nested_type(declared, key)) for key, item in value.items()}
    if type(declared) is not tuple and isinstance(fields.get(UNION_BRANCH_FIELD), str):
        name = fields.pop(UNION_BRANCH_FIELD)
    return Branch(name, fields) if name else fields
