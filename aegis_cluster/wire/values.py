"""Conversion of Python values to bytes and back, for state, changelogs and repartition topics.

More types are possible than in a message (tuples, sets, keys of any type), because the functions of
a processor may return them, and models (dataclasses, msgspec structs, Pydantic models) keep their
class. A value that would not come back equal and with the same type is refused, never changed.
Records also keep counters, default dicts, ordered dicts and enumerations. In records and keys, a
value of another subclass of JSON's types comes back with the base type, as it does from a topic.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import msgpack

from aegis_cluster.errors import CorruptRecord, UnsupportedPayload
from aegis_cluster.wire.models.kinds import is_model
from aegis_cluster.wire.models.named import (
    class_named,
    completed,
    decode_named,
    encode_named,
    name_of_class,
)
from aegis_cluster.wire.payload import base_value
from aegis_cluster.wire.types import TYPES, TypedText, type_of

_TUPLE: Final = 1
_TIME: Final = 2
_DATE: Final = 3
_DECIMAL: Final = 4
_SET: Final = 5
_FROZENSET: Final = 6
_INTEGER: Final = 7
_DURATION: Final = 8
_LOCAL_TIME: Final = 9
_MODEL: Final = 10
_BY_NAME: Final = 11
"""Any other type in `TYPES`, as its name and its text."""
_MODEL_WITH_REST: Final = 12  # a model with attributes that its JSON lacks
_TYPED_TEXT: Final = 13  # a column's text that sorts by its SQL type, such as an enum's member
_MAPPING: Final = 14  # a counter, an ordered dict or a default dict
_MEMBER: Final = 15  # of an enumeration

_FACTORIES: Final[dict[str, Any]] = {
    kind.__name__: kind for kind in (bool, dict, float, int, list, set, str, Counter, Decimal)
}
"""What a stored default dict may make."""
_LIST: Final = b"\xdd"
"""Begins a list in MessagePack, before its length."""
_MILLION: Final = 1_000_000
_DEPTH_MAX: Final = 64
"""The most tuples and sets within each other. Reading one takes 40 KiB of the stack, and a process
that runs out of stack crashes.
"""


# Making a packer takes longer than packing most values. This one calls no Python code, so all
# callers can share it.
_pack_plain: Final = msgpack.Packer(strict_types=True).pack


_unchecked: Final = partial(tuple.__new__, msgpack.ExtType)
"""The checks of its constructor take longer than the rest of packing a decimal."""


def pack(value: Any) -> bytes:
    """Encode a value. Raises `UnsupportedPayload` if it would not come back equal."""
    return _packed(value, _in_state)


def pack_without_models(value: Any) -> bytes:
    """Encode a value as `pack` does, for readers that may not have the program's classes."""
    return _packed(value, _without_models)


def pack_record(value: Any) -> bytes:
    """Encode a value as `pack` does, and also one with values of subclasses."""
    return _packed(value, _in_record)


def pack_exactly(value: Any) -> bytes:
    """Encode a value as `pack_record` does, with `versions.EXACT_ROWS`."""
    return _packed(value, _in_exact_record)


def pack_rows(rows: Iterable[Any]) -> list[bytes | None]:
    """As `pack_record` for each of many decoded values, which have no buffers. None stays None."""
    extension = partial(_extension, _in_record, 1)
    pack_row = msgpack.Packer(default=extension, strict_types=True).pack
    try:
        return [None if row is None else pack_row(row) for row in rows]
    except (TypeError, ValueError, AttributeError, RecursionError) as cause:
        raise UnsupportedPayload(f"A processor cannot keep this value: {cause}") from cause


def pack_key(key: Any) -> bytes:
    """Encode a key, which identifies its state and its partition.

    A local time counts by its offset from UTC, in any time zone. Raises `UnsupportedPayload`.
    """
    return _packed(key, _in_key)


def _in_state(value: Any) -> Any:
    return _time(value) if type(value) is datetime else value


def _without_models(value: Any) -> Any:
    return _in_state(value)


def _in_record(value: Any) -> Any:
    return _time(value) if type(value) is datetime else base_value(value)


def _in_exact_record(value: Any) -> Any:
    kind = type(value)
    if isinstance(value, Enum):
        member = name_of_class(kind), value.value
        return msgpack.ExtType(_MEMBER, pack_exactly(member))
    if kind not in (Counter, OrderedDict, defaultdict):
        return _in_record(value)
    factory = getattr(value, "default_factory", None)
    name = getattr(factory, "__name__", None)
    if factory is not None and _FACTORIES.get(name or "") is not factory:
        raise TypeError(
            f"a defaultdict of {factory!r:.80} would come back without it; make it a dict, or a"
            f" defaultdict of {', '.join(_FACTORIES)}"
        )
    return msgpack.ExtType(_MAPPING, pack_exactly([kind.__name__, name, {**value}]))


def _in_key(value: Any) -> Any:
    return _time_of_key(value) if type(value) is datetime else base_value(value)


_KEEPING_MODELS: Final = (_in_state, _in_record, _in_exact_record)


def plain_key(key: Any, depth: int = 0) -> Any:
    """A key with its UUIDs and members of enumerations as JSON has them. So the field of a model
    is the same key as that of a record without a type."""
    kind = type(key)
    if kind is str or kind is int:
        return key
    if kind is tuple and depth < _DEPTH_MAX:
        return tuple([plain_key(part, depth + 1) for part in key])
    if isinstance(key, UUID | TypedText):
        return str(key)
    return key.value if isinstance(key, Enum) else key


def _model(value: Any, convert: Callable[[Any], Any], depth: int) -> msgpack.ExtType:
    data, rests = encode_named(value)
    if not rests:
        return msgpack.ExtType(_MODEL, data)
    return msgpack.ExtType(_MODEL_WITH_REST, _packed([data, *map(list, rests)], convert, depth))


def _packed(value: Any, convert: Callable[[Any], Any], depth: int = 0) -> bytes:
    """Encode a value as MessagePack.

    convert: for times and subclasses; it returns other values themselves.
    depth: number of tuples and sets around the value.
    """
    packed: bytes
    try:
        packed = _pack_plain(value)
    except TypeError, ValueError, OverflowError, RecursionError:
        if depth > _DEPTH_MAX:
            raise UnsupportedPayload(
                f"A processor cannot keep this value: more than {_DEPTH_MAX} tuples or sets are"
                " nested in it, or one contains itself."
            ) from None
        try:
            extension = partial(_extension, convert, depth + 1)
            packed = msgpack.packb(value, default=extension, strict_types=True)
        except (TypeError, ValueError, AttributeError, RecursionError) as cause:
            raise UnsupportedPayload(f"A processor cannot keep this value: {cause}") from cause
    if 0xC4 in packed or 0xC5 in packed or 0xC6 in packed:  # the first byte of binary data
        _refuse_buffers(value)
    return packed


def _refuse_buffers(value: Any) -> None:
    """Refuse bytearrays and memoryviews, which msgpack writes as bytes."""
    waiting = [value]
    while waiting:
        item = waiting.pop()
        kind = type(item)
        if kind is list:
            waiting += item
        elif kind is dict:
            waiting += item
            waiting += item.values()
        elif kind is bytearray or kind is memoryview:
            raise UnsupportedPayload(
                f"A processor cannot keep this value: a {kind.__name__} would come back as bytes;"
                " make it bytes."
            )


def unpack(data: bytes) -> Any:
    """Decode bytes from `pack`. Raises `CorruptRecord` for others."""
    try:
        return msgpack.unpackb(data, ext_hook=_value, strict_map_key=False)
    except (
        ValueError,
        TypeError,
        ArithmeticError,
        RecursionError,
        KeyError,  # a time zone that this machine does not know
        msgpack.UnpackException,
    ) as why:
        raise CorruptRecord(f"The state of a processor does not decode: {why}") from why


def unpack_all(items: Sequence[bytes]) -> list[Any]:
    """As `unpack` for each, in one pass."""
    values: list[Any] = unpack(b"".join([_LIST, len(items).to_bytes(4, "big"), *items]))
    return values


def _extension(convert: Callable[[Any], Any], depth: int, value: Any) -> Any:
    """Encode a value of a type that msgpack does not have."""
    kind = type(value)
    if kind is Decimal:
        return _unchecked((_DECIMAL, str(value).encode()))
    if kind is int:  # of more than 64 bits
        return msgpack.ExtType(_INTEGER, str(value).encode())
    if kind is tuple:
        return msgpack.ExtType(_TUPLE, _packed(list(value), convert, depth))
    if kind is TypedText:
        if convert not in _KEEPING_MODELS:
            return str(value)
        return msgpack.ExtType(_TYPED_TEXT, pack([str(value), value.type, value.place]))
    if (converted := convert(value)) is not value:
        return converted
    if convert in _KEEPING_MODELS and is_model(kind):
        return _model(value, convert, depth)
    if kind is date:
        return msgpack.ExtType(_DATE, value.isoformat().encode())
    if kind is timedelta:
        micros = (value.days * 86_400 + value.seconds) * _MILLION + value.microseconds
        return msgpack.ExtType(_DURATION, str(micros).encode())
    if kind is set or kind is frozenset:
        # Sorted, because the order of a set differs between processes.
        items = sorted(_packed(item, convert, depth) for item in value)
        return msgpack.ExtType(_SET if kind is set else _FROZENSET, pack(items))
    if (row := type_of(value)) is not None and row.kind is kind:
        return msgpack.ExtType(_BY_NAME, f"{row.name} {row.to_text(value)}".encode())
    raise TypeError(
        f"{kind.__name__} {value!r:.80} is none of the types that come back equal (JSON-like"
        " values, bytes, tuple, set, datetime, date, time, timedelta, Decimal, UUID); make it one"
        " of these"
    )


def _time_of_key(value: datetime) -> msgpack.ExtType:
    return msgpack.ExtType(_TIME, value.isoformat().encode())


def _time(value: datetime) -> msgpack.ExtType:
    """Encode a time with its zone if that has rules, because its offset may change tomorrow."""
    zone = value.tzinfo
    name = None
    if type(zone) is ZoneInfo and zone.key:
        value = value.replace(tzinfo=None)
        name = zone.key
    elif zone is not None and zone.utcoffset(None) is None:
        raise TypeError(
            f"the time {value.isoformat()} has a time zone of the type {type(zone).__name__}, of"
            " which only the offset would come back; use zoneinfo.ZoneInfo, or UTC"
        )
    if name is None and not value.fold:
        return _time_of_key(value)
    return msgpack.ExtType(_LOCAL_TIME, pack([value.isoformat(), value.fold, name]))


def _value(code: int, data: bytes) -> Any:
    if code == _DECIMAL:
        return Decimal(data.decode())
    if code == _TUPLE:
        return tuple(unpack(data))
    if code == _TIME:
        return datetime.fromisoformat(data.decode())
    if code == _LOCAL_TIME:
        text, fold, zone = unpack(data)
        time = datetime.fromisoformat(text).replace(fold=fold)
        return time if zone is None else time.replace(tzinfo=ZoneInfo(zone))
    if code == _MODEL:
        return decode_named(data)
    if code == _MODEL_WITH_REST:
        named, *rests = unpack(data)
        return completed(decode_named(named), rests)
    if code == _BY_NAME:
        name, _, text = data.decode().partition(" ")
        return TYPES[name].from_text(text)
    if code == _TYPED_TEXT:
        return TypedText(*unpack(data))
    if code == _MEMBER:
        name, member = unpack(data)
        return class_named(name, lambda kind: isinstance(kind, type) and issubclass(kind, Enum))(
            member
        )
    if code == _MAPPING:
        kind, factory, items = unpack(data)
        if kind == "defaultdict":
            return defaultdict(factory and _FACTORIES[factory], items)
        return Counter(items) if kind == "Counter" else OrderedDict(items)
    if code == _DATE:
        return date.fromisoformat(data.decode())
    if code == _DURATION:
        return timedelta(microseconds=int(data))
    if code == _INTEGER:
        return int(data)
    if code in (_SET, _FROZENSET):
        items = [unpack(item) for item in unpack(data)]
        return set(items) if code == _SET else frozenset(items)
    raise ValueError(f"unknown extension {code}")
