"""Encodes a model (a dataclass, msgspec struct or Pydantic model) as JSON.

The rule it protects: a value that msgspec or Pydantic would replace in silence is refused. Both
write `null` for NaN, and Pydantic writes stars for a secret.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from math import isfinite
from typing import Any, Final, NoReturn

import msgspec

from aegis_cluster import limits
from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.wire.models import with_pydantic
from aegis_cluster.wire.models.kinds import fields_of, is_model, is_pydantic

_SERIES: Final = (list, tuple, set, frozenset, deque)
_STARS: Final = b'"**********"'
_FAILURES: Final = (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError)
_NON_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
_PACK: Final = msgspec.msgpack.Encoder(
    enc_hook=lambda value: float(value) if isinstance(value, float) else [*items_of(value).values()]
).encode


def _replacement(value: Any) -> Any:
    """Return the JSON to write for a value that msgspec does not know."""
    if is_pydantic(type(value)):
        return msgspec.Raw(encode_model(value, type(value).__name__))
    for base, convert in ((float, float.__float__), (int, int.__int__), (str, str.__str__)):
        if isinstance(value, base):
            return convert(value)  # type: ignore[arg-type]  # each with its own base
    raise TypeError(f"JSON cannot hold a value of type {type(value).__name__}")


_WRITE: Final = msgspec.json.Encoder(enc_hook=_replacement).encode


def encoder_of(kind: Any) -> Callable[[Any], bytes]:
    """Return the library's own function for the models of a class, which checks nothing."""
    return with_pydantic.writer_of(kind) if is_pydantic(kind) else _WRITE


def encode_model(model: Any, name: str) -> bytes:
    """Encode a model. Raises `UnsupportedPayload`, which names the field.

    name: the model's name in errors.
    """
    by_pydantic = is_pydantic(type(model))
    try:
        data = with_pydantic.written(model) if by_pydantic else _WRITE(model)
    except _FAILURES as error:
        paths = () if by_pydantic else _paths(model, name, _is_unwritable)
        raise UnsupportedPayload(
            f"{next(iter(paths), name)} cannot be written as JSON: {str(error).rstrip('.'):.300}."
        ) from error
    if by_pydantic:
        _refuse_replaced_by_pydantic(model, data, name)
    elif b"null" in data:
        _refuse_non_finite(model, name)
    return data


def _refuse_replaced_by_pydantic(model: Any, data: bytes, name: str) -> None:
    if _STARS in data:
        for path in _paths(with_pydantic.dumped(model), name, _is_secret):
            raise UnsupportedPayload(
                f"{path} is a secret, of which Pydantic writes only stars. Exclude the field, or"
                " give it a field_serializer."
            )
    if b"null" in data:
        _refuse_non_finite(with_pydantic.dumped(model), name, data)
    if b"NaN" in data or b"Infinity" in data:
        json.loads(
            data,
            parse_int=str,  # Python refuses to read very long ones
            parse_constant=lambda _: _raise_non_finite(
                next(_paths(model, name, _is_non_finite), name)
            ),
        )


def _refuse_non_finite(value: Any, name: str, data: bytes = b"") -> None:
    """Raise for a NaN or an infinity in a model.

    data: the JSON, in which Pydantic may have been asked to write such numbers as text.
    """
    if not _may_have_non_finite(value) or b'"NaN"' in data or b'Infinity"' in data:
        return
    for path in _paths(value, name, _is_non_finite):
        _raise_non_finite(path)


def _raise_non_finite(path: str) -> NoReturn:
    raise UnsupportedPayload(
        f"{path} is NaN or infinite, which JSON does not have; give None or text."
    )


def _may_have_non_finite(value: Any) -> bool:
    """Whether a search is needed, which would take ten times as long for every model with a None.
    msgpack keeps the bits of each float."""
    try:
        return _NON_FINITE.search(_PACK(value)) is not None
    except _FAILURES:
        return True


def _is_non_finite(value: Any) -> bool:
    return isinstance(value, float) and not isfinite(value)


def _is_secret(value: Any) -> bool:
    return hasattr(value, "get_secret_value")


def _is_unwritable(value: Any) -> bool:
    if items_of(value):
        return False
    try:
        _WRITE(value)
    except _FAILURES:
        return True
    return False


def items_of(value: Any) -> Mapping[Any, Any]:
    """The values in a model or a collection."""
    if isinstance(value, dict):
        return value
    if isinstance(value, _SERIES):
        return dict(enumerate(value))
    return fields_of(value) if is_model(type(value)) else {}


def _paths(value: Any, name: str, is_wanted: Callable[[Any], bool]) -> Iterator[str]:
    """The paths of wanted values, such as "payload.lines[0].price"."""
    waiting = deque([(value, name, 0)])
    seen = set[int]()
    while waiting:
        item, path, depth = waiting.popleft()
        if is_wanted(item):
            yield path
        elif id(item) not in seen and depth < limits.PAYLOAD_DEPTH_MAX:
            seen.add(id(item))
            for key, inner in items_of(item).items():
                waiting.append((inner, path + step_to(key), depth + 1))


def step_to(key: Any) -> str:
    return f".{key:.60}" if isinstance(key, str) and key.isidentifier() else f"[{shown(key):.60}]"


def shown(value: Any) -> str:
    try:
        return repr(value)
    except Exception:  # noqa: BLE001 - an integer of thousands of digits, or a deleted field
        return f"<{type(value).__name__} that cannot be printed>"
