"""Adapts values that other libraries have encoded, so that they decode as a program's type.

Avro and Protobuf name the branches of their unions, and have NaN. Pydantic writes bytes as UTF-8,
or in base64's alphabet for URLs, and durations with years; msgspec reads none of these.

A `kind` is a type annotation, and a place is a key or an index.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import isfinite
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.models.hints import (
    class_of,
    declared_fields,
    has_fields,
    is_root_model,
    kind_at,
)
from aegis_cluster.wire.models.mismatch import Mismatch
from aegis_cluster.wire.models.unions import NAME_KEY, Members, members, places_of
from aegis_cluster.wire.types import TYPES, type_of, types_at

if TYPE_CHECKING:
    from aegis_cluster.wire.types import Types

_OF_BYTES: Final = ("bytes", "utf8")
_UNCHANGED: Final = frozenset({str, int, bool, type(None)})
"""Values of these types are the same for every reader."""


class Branch(dict[str, Any]):
    """The fields of a record, with the name of its type, which may have a namespace."""

    def __init__(self, name: str, fields: Mapping[str, Any]) -> None:
        super().__init__(fields)
        self.name = name


class Prepared:
    """A decoded value that can be encoded for a reader.

    has_nan: the value has NaN or infinite floats, as text.
    has_names: the value names members of unions.
    """

    def __init__(self, value: Any, kind: Any, *, omits_none: bool) -> None:
        self._omits_none = omits_none
        self.has_nan = self.has_names = False
        is_ready = not omits_none and codec.is_plain_json(value)
        self.value = value if is_ready else self._of(value, kind)

    def _of(self, value: Any, kind: Any) -> Any:
        if type(value) is float and not isfinite(value) and float in members(kind).kinds:
            self.has_nan = True
            return str(value)
        if type(value) not in (dict, list, Branch):
            return value
        union = members(kind)
        name = None
        if type(value) is Branch:
            value, name = dict(value), value.name.rpartition(".")[2]
        kind = union.likeliest(value, name)
        if is_root_model(kind):
            return self._of(value, declared_fields(kind)["root"].kind)
        if type(value) is list:
            return [self._item(item, kind, index) for index, item in enumerate(value)]
        if self._omits_none and has_fields(kind) and (union.named(name) or not union.is_choice):
            value = dict.fromkeys(_needing_none(kind)) | value
        marks = _marks(union, name)
        self.has_names |= NAME_KEY in marks
        return marks | {
            str(key).lower() if isinstance(key, int) else key: self._item(item, kind, key)
            for key, item in value.items()
        }

    def _item(self, item: Any, owner: Any, place: Any) -> Any:
        return item if type(item) in _UNCHANGED else self._of(item, kind_at(owner, place))


def _needing_none(kind: Any) -> list[str]:
    fields = declared_fields(kind).items()
    return [
        key
        for key, field in fields
        if field.is_required and type(None) in members(field.kind).kinds
    ]


def _marks(union: Members, name: str | None) -> dict[str, Any]:
    """The keys by which a union's reader knows the member with this name."""
    named = [index for index in union.named(name) if index in union.shapes]
    if not union.is_choice or len(named) != 1:
        return {}
    tags = {
        key: values[0] for key, values in union.shapes[named[0]].tags.items() if len(values) == 1
    }
    config = getattr(class_of(union.kinds[named[0]]), "__struct_config__", None)
    return tags if config is not None and config.tag_field else tags | {NAME_KEY: name}


def has_bytes(types: Types) -> bool:
    if isinstance(types, list | dict):
        return any(has_bytes(inner) for _, inner in places_of(types))
    return types in _OF_BYTES


def with_own_texts(value: Any, written: Types, expected: Types) -> Any:
    """Decoded JSON with bytes and durations in the text that the reader takes. Raises
    `Mismatch`."""
    if type(value) is str and expected in (*_OF_BYTES, "duration"):
        source = written if written in _OF_BYTES and expected in _OF_BYTES else expected
        try:
            return TYPES[str(expected)].to_text(TYPES[str(source)].from_text(value))
        except UnicodeDecodeError:
            raise Mismatch(
                "it has bytes that are not UTF-8; give the Pydantic model val_json_bytes and"
                ' ser_json_bytes "base64"'
            ) from None
        except ValueError:
            return value  # the reader names its field
    if expected and type(value) in (list, dict):
        for place, item in places_of(value):
            value[place] = with_own_texts(
                item, types_at(written, str(place)), types_at(expected, str(place))
            )
    return value


def as_written(result: Any, written: Any, kind: Any) -> Any:
    """Return a reader's result, with the writer's own values where the type leaves open what a text
    is. It changes `result`."""
    if type(result) is type(written) and type(result) in (list, dict):
        kind = members(kind).likeliest(written)
        written_items = dict(places_of(written))
        for place, item in places_of(result):
            result[place] = as_written(item, written_items.get(place), kind_at(kind, place))
    elif type(result) is not type(written) and (type(written) is str or type_of(written)):
        possible = members(kind).kinds
        if type(written) in possible or Any in possible or object in possible:
            return written
    return result
