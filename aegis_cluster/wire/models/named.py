"""A model with the name of its class, for the state and the repartition topics of processors.

The rule it protects: a name finds only a model class that the program has loaded itself, and
nothing is imported for it. A model that would not come back equal is refused.
"""

from __future__ import annotations

import sys
from datetime import datetime
from functools import reduce
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError, CorruptRecord, UnsupportedPayload
from aegis_cluster.wire.models.kinds import fields_of, is_model
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.models.writing import encode_model

if TYPE_CHECKING:
    from collections.abc import Iterator

_KNOWN: Final[dict[str, Model]] = {}


def encode_named(value: Any) -> bytes:
    """Raises `UnsupportedPayload`."""
    kind = type(value)
    name = f"{kind.__module__}:{kind.__qualname__}"
    try:
        model = _KNOWN.get(name)
        if model is None or model.kind is not kind:
            model = _KNOWN[name] = Model(kind)
        data = encode_model(value, kind.__name__)
        again = model.decode(data)
    except AegisError as error:
        raise UnsupportedPayload(f"A processor cannot keep this value: {error}") from error
    if again != value:
        fields = fields_of(again)
        for field, item in fields_of(value).items():
            if not _is_same(item, fields.get(field)):
                raise UnsupportedPayload(
                    f"A processor cannot keep this value: {kind.__name__}.{field} is {item!r:.80},"
                    f" and would come back as {fields.get(field)!r:.80}. Declare its exact type."
                )
    return name.encode() + b"\n" + data


def _is_same(value: Any, again: Any) -> bool:
    """More than `==` accepts: models that compare by identity, and a time in the hour in which its
    zone changes, which equals none in another zone."""
    if type(value) is not type(again):
        return bool(value == again)
    if isinstance(value, datetime):
        return bool(value.isoformat() == again.isoformat())
    if is_model(type(value)):
        value, again = fields_of(value), fields_of(again)
    if isinstance(value, dict) and value.keys() == again.keys():
        return all(_is_same(item, again[key]) for key, item in value.items())
    if isinstance(value, list | tuple) and len(value) == len(again):
        return all(map(_is_same, value, again))
    return bool(value == again)


def decode_named(data: bytes) -> Any:
    """Raises `CorruptRecord`, and `ValueError` for bytes that are no name."""
    line, _, content = data.partition(b"\n")
    name = line.decode()
    if name not in _KNOWN:
        try:
            _KNOWN[name] = Model(_class_named(name))
        except AegisError as error:
            raise CorruptRecord(f"The state of a processor does not decode: {error}") from error
    try:
        return _KNOWN[name].decode(content)
    except CorruptRecord as error:
        raise CorruptRecord(
            f"The state of a processor is from another version of its class: {error}. Give new"
            " fields a default."
        ) from error


def _class_named(name: str) -> type[Any]:
    """The class may have moved, and a program's own module is `__main__` for some starts only."""
    module, _, path = name.partition(":")
    kind: Any = reduce(
        lambda owner, part: getattr(owner, "__dict__", {}).get(part),
        path.split("."),
        sys.modules.get(module),
    )
    if is_model(kind):
        return kind  # type: ignore[no-any-return]  # a class, as checked
    alike = {
        kind.__module__: kind for kind in _classes() if kind.__qualname__ == path and is_model(kind)
    }
    if module not in alike and len(alike) != 1:
        raise CorruptRecord(
            f"it has a model of the class {name!r:.200}, and this program has"
            f" {'several classes' if alike else 'no class'} of that name. Import it from there."
        )
    return alike.get(module) or alike.popitem()[1]


def _classes() -> Iterator[type[Any]]:
    waiting, seen = [object], set()
    for base in waiting:
        for kind in type.__subclasses__(base):
            if id(kind) not in seen:
                seen.add(id(kind))
                waiting.append(kind)
                yield kind
