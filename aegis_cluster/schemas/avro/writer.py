"""Encodes JSON values in Avro: the way back from `codec`.

The rule it protects: a value that two records of a union could take has to name its branch.

A value names its branch in the JSON field `UNION_BRANCH_FIELD` ("@type").
"""

from __future__ import annotations

import math
import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.schemas.avro.logical_types import logical_of
from aegis_cluster.schemas.declared import UNION_BRANCH_FIELD

if TYPE_CHECKING:
    from aegis_cluster.schemas.avro.schema import Type

FLOATS: Final = {"float": struct.Struct("<f"), "double": struct.Struct("<d")}
_BITS: Final = {"int": 31, "long": 63}
_PREFERRED: Final = ("null", "boolean", "enum", "string", "int", "long", "double", "float")
_DEFAULTS_MAX: Final = 100_000
"""Defaults within defaults can make a huge record of an empty object."""


def branch_name(kind: Type) -> str:
    return kind.name or kind.kind


def has_choice(union: Type) -> bool:
    return sum(part.kind != "null" for part in union.parts) > 1


def branch_for(union: Type, value: Any) -> Type:
    """The branch of a value that names none. Raises `ValueError`."""
    if isinstance(value, dict | list):
        fitting = [part for part in union.parts if _may_hold(part, value)]
        if len(fitting) == 1:
            return fitting[0]
    else:
        for part in sorted(union.parts, key=_rank):
            with suppress(ValueError):
                _scalar(part, value)
                return part
    names = ", ".join(map(branch_name, union.parts))
    raise ValueError(
        f'{value!r:.60} is not exactly one of {names}; name its type in "{UNION_BRANCH_FIELD}"'
    )


def _rank(kind: Type) -> int:
    is_plain = kind.kind in _PREFERRED and not kind.logical
    return _PREFERRED.index(kind.kind) if is_plain else len(_PREFERRED)


def _may_hold(kind: Type, value: dict[str, Any] | list[Any]) -> bool:
    if isinstance(value, list) or kind.kind != "record":
        return kind.kind == ("array" if isinstance(value, list) else "map")
    needed = {field.name for field in kind.fields if not field.has_default}
    return needed <= value.keys() <= {field.name for field in kind.fields}


def _chosen(union: Type, value: Any) -> tuple[Type, Any]:
    """Return the union's branch for a value, and the value without the branch's name."""
    if not has_choice(union):
        fitting = (part for part in union.parts if (part.kind == "null") == (value is None))
        return next(fitting, None) or branch_for(union, value), value
    if not (isinstance(value, dict) and UNION_BRANCH_FIELD in value):
        return branch_for(union, value), value
    name = value[UNION_BRANCH_FIELD]
    rest = {key: item for key, item in value.items() if key != UNION_BRANCH_FIELD}
    named = [part for part in union.parts if branch_name(part) == name]
    named = named or [part for part in union.parts if part.name and part.local_name == name]
    if len(named) != 1:
        raise ValueError(f"{name!r:.60} is none of {', '.join(map(branch_name, union.parts))}")
    if named[0].kind != "record" and rest.keys() != {"value"}:
        raise ValueError(f'the branch {name} has only the field "value"')
    return named[0], rest if named[0].kind == "record" else rest["value"]


class AvroWriter:
    """Writes one value.

    path: the fields in which it has failed.
    """

    def __init__(self) -> None:
        self.data = bytearray()
        self.path: list[str] = []
        self._defaults = 0

    def write(self, kind: Type, value: Any, *, is_default: bool = False) -> None:
        """Encode a value.

        is_default: the value is from the schema, which has its own form of bytes and unions.

        Raises `ValueError`.
        """
        match kind.kind, value:
            case "union", _:
                part, value = (
                    (kind.of_default(value), value) if is_default else _chosen(kind, value)
                )
                self.data += _long(kind.parts.index(part))
                self.write(part, value, is_default=is_default)
            case "record", dict():
                self._record(kind, value, is_default=is_default)
            case ("array", list()) | ("map", dict()):
                self.data += _long(len(value)) if value else b""
                for key, item in value.items() if kind.kind == "map" else enumerate(value):
                    self.data += _sized(key.encode()) if isinstance(key, str) else b""
                    self.write(kind.parts[0], item, is_default=is_default)
                self.data += _long(0)
            case "bytes" | "fixed", str() if is_default:
                self.data += _stored(kind, value.encode("latin-1"))
            case _:
                self.data += _stored(kind, value) if is_default else _scalar(kind, value)

    def _record(self, kind: Type, value: dict[str, Any], *, is_default: bool) -> None:
        if unknown := value.keys() - {field.name for field in kind.fields}:
            raise ValueError(f"{kind.name} has no field {min(unknown)!r}")
        for field in kind.fields:
            self.path.append(field.name)
            self._defaults += is_default
            if self._defaults > _DEFAULTS_MAX:
                raise ValueError("its default is too large")
            if field.name in value:
                self.write(field.type, value[field.name], is_default=is_default)
            elif field.has_default or field.type.is_nullable:
                self.write(field.type, field.default, is_default=True)
            else:
                raise ValueError("it is missing")
            self.path.pop()


def _scalar(kind: Type, value: Any) -> bytes:
    logical = logical_of(kind)
    is_count = type(value) is int and kind.kind in _BITS
    try:
        return _stored(kind, value if logical is None or is_count else logical.stored(value))
    except TypeError, AttributeError, OverflowError, struct.error:
        raise ValueError(f"{value!r:.60} is no {kind.logical or kind}") from None


def _stored(kind: Type, value: Any) -> bytes:
    """Encode a scalar that is already converted from its logical type. Raises `ValueError`."""
    match kind.kind, value:
        case "null", None:
            return b""
        case "boolean", bool():
            return bytes([value])
        case _, bool():
            pass
        case "int" | "long", int() if max(value, ~value).bit_length() <= _BITS[kind.kind]:
            return _long(value)
        case "float" | "double", "NaN" | "Infinity" | "-Infinity":
            return FLOATS[kind.kind].pack(float(value))
        case "float" | "double", int() | float() if math.isfinite(value):
            data = FLOATS[kind.kind].pack(value)
            if isinstance(value, float) or FLOATS[kind.kind].unpack(data) == (value,):
                return data
        case "string", str():
            return _sized(value.encode())
        case "enum", str() if value in kind.symbols:
            return _long(kind.symbols.index(value))
        case "bytes", bytes():
            return _sized(value)
        case "fixed", bytes() if len(value) == kind.size:
            return bytes(value)
    raise ValueError(f"{value!r:.60} is no {kind}")


def _sized(data: bytes) -> bytes:
    return _long(len(data)) + data


def _long(value: int) -> bytes:
    rest = (value << 1) ^ (value >> 63)
    data = bytearray()
    while rest >= 0x80:
        data.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*data, rest])
