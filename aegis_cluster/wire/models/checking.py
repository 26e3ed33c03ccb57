"""Checks that a model (dataclass, msgspec struct or Pydantic model) survives a JSON round trip.

The rule it protects: a model whose values are of their declared types comes back equal, or is
refused. Publishing does not validate: other values are written as they are, and the reader converts
or refuses them.

Throughout, `again` is the value as it was decoded again.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.errors import UnsupportedPayload
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.models.composed import reader_of
from aegis_cluster.wire.models.hints import (
    all_parts,
    class_of,
    conforms,
    declared_fields,
    has_variables,
)
from aegis_cluster.wire.models.kinds import attributes_of, is_model
from aegis_cluster.wire.models.mismatch import Mismatch
from aegis_cluster.wire.models.writing import encode_model, items_of, shown, step_to
from aegis_cluster.wire.types import TYPES

if TYPE_CHECKING:
    from aegis_cluster.wire.models.composed import Reader
    from aegis_cluster.wire.models.hints import Field

_SIMPLE: Final = frozenset(
    {str, int, float, bool, type(None), *(row.kind for row in TYPES.values())}
)
COLLECTIONS: Final = (dict, list, tuple, deque)


class Difference(NamedTuple):
    """A changed value.

    way: each model or collection around the value, from the outside, with the key in it.
    """

    value: Any
    again: Any
    way: tuple[tuple[Any, Any], ...] = ()

    def fields(self) -> list[tuple[Any, Field]]:
        """The models on the way, with their fields."""
        return [
            (owner, field)
            for owner, key in self.way
            if is_model(type(owner))
            for field in declared_fields(owner.__class__).values()
            if field.name == key
        ]

    def sentence(self, name: str) -> str:
        path = name + "".join(step_to(key) for _, key in self.way)
        return (
            f"{path} is {shown(self.value):.120}, and would come back as {shown(self.again):.120}."
            " Declare its exact type, with validators and serializers that give the same value"
            " again."
        )


def differences(value: Any, again: Any) -> list[Difference]:
    """Compares all fields, also those that `==` of their class leaves out."""
    with suppress(Exception):  # a missing key or attribute, or a value that `==` does not take
        if codec.are_equal(value, again, attributes_of, 0):
            return []
    return _differences(value, again)


def _differences(value: Any, again: Any) -> list[Difference]:
    kind = type(value)
    if is_model(kind):
        is_alike = kind is type(again) or _generic_base(kind) is _generic_base(type(again))
    elif isinstance(value, COLLECTIONS):
        is_alike = isinstance(value, type(again)) or isinstance(again, kind)
    else:
        return [] if _is_equal(value, again) else [Difference(value, again)]
    items = items_of(value)
    others = items_of(again)
    if not is_alike or items.keys() != others.keys():
        return [Difference(value, again)]
    found = []
    for key, item in items.items():
        if not (is_simple(item) and _is_equal(item, others[key])):
            for inner in _differences(item, others[key]):
                found.append(inner._replace(way=((value, key), *inner.way)))  # noqa: PERF401 - rare
    return found


def is_simple(value: Any) -> bool:
    """A quick test that most values pass: they have no model in them."""
    kind = type(value)
    if kind is dict:
        return _SIMPLE.issuperset(map(type, value.values()))
    return kind in _SIMPLE or (kind is list and _SIMPLE.issuperset(map(type, value)))


def _generic_base(kind: Any) -> Any:
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def _is_equal(value: Any, again: Any) -> bool:
    try:
        if value == again:
            return True
    except ValueError, TypeError, ArithmeticError:  # arrays of numpy, a signalling NaN
        return repr(value) == repr(again)
    if type(value) is not type(again):
        return False
    # NaN equals nothing, and a time in the hour in which its zone changes none in another zone.
    if isinstance(value, float | Decimal | datetime):
        return str(value) == str(again)
    by_identity = value.__class__.__eq__ is object.__eq__
    return by_identity and getattr(value, "__dict__", None) == getattr(again, "__dict__", None)


@lru_cache(1024)
def _own_reader(kind: Any) -> Reader | None:
    """None if the class cannot read what it writes."""
    try:
        read = reader_of(kind)
        models = [part for part in all_parts(kind) if is_model(class_of(part))]
    except Exception:  # noqa: BLE001 - such a class is refused as a reader's type
        return None
    fields = [field for model in models for field in declared_fields(model).values()]
    if any(field.is_excluded and field.is_required for field in fields):
        return None  # it is meant to be read as another class
    return read


def check_model(model: Any, data: bytes, name: str) -> None:
    """Check that a model is read back equal.

    data: its JSON.

    Raises `UnsupportedPayload`.
    """
    read = _own_reader(model.__class__)
    if read is None:
        return
    try:
        again = read(data)
    except Exception as error:
        if not conforms(model, type(model)):
            return
        raise UnsupportedPayload(
            f"{name} could not be read back as {type(model).__name__}: {Mismatch.of(error)!s:.600}."
        ) from error
    for difference in differences(model, again):
        if not _is_expected(difference, name):
            raise UnsupportedPayload(difference.sentence(name))


def _is_expected(difference: Difference, name: str) -> bool:
    fields = difference.fields()
    value = difference.value
    if any(field.is_excluded for _, field in fields):
        return True
    if fields and has_variables(fields[0][1].kind):  # only the reader resolves a `TypeVar`
        if is_model(type(value)):
            check_model(value, encode_model(value, name), f"In {name}, {type(value).__name__}")
        return True
    if not fields or isinstance(value, bytes) or is_model(type(value)):
        return False
    owner, field = fields[-1]
    return not conforms(getattr(owner, field.name, None), field.kind)
