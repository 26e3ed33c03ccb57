"""The headers of JSON-like payloads, found once for each shape.

The codec computes a value's shape in the walk that checks it. A shape has all that the declaration
of its types depends on. That of a scalar names its type. That of a dict is a tuple of its keys and
the shapes of their values, and that of a list has the different shapes of its items. Outside of
lists, whatever has only JSON's own types is left out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.wire.records import IS_JSON, TYPES_HEADER
from aegis_cluster.wire.types import TYPES, Declaration, types_of

if TYPE_CHECKING:
    from aegis_cluster.wire.records import Headers
    from aegis_cluster.wire.types import Types

HEADERS: Final[dict[Any, Headers]] = {}
"""By shape. Keys can be data, so both the number and the size of these shapes have a limit."""
_OF_LISTS: Final[dict[Any, Types]] = {}
"""The types of lists, by shape. They still help where the dicts around them always differ."""
SHAPES_MAX: Final = 1_024
SHAPE_BYTES_MAX: Final = 4_096

_write: Final = msgspec.json.Encoder().encode


def learn(shape: Any, value: Any) -> Headers:
    """Return the headers of a value, and keep them if they hold for all values of its shape."""
    indexed: list[Types] = []
    types = _types(shape, value, indexed)
    headers: Headers = [IS_JSON]
    if types:
        headers.insert(0, (TYPES_HEADER, _write(Declaration(types))))
    if not indexed:
        _keep(HEADERS, shape, headers)
    return headers


def _types(shape: Any, value: Any, indexed: list[Types]) -> Types:
    """Return what `types_of` returns.

    indexed: gets the types of lists that name their items by index, which a shape does not have.
    """
    if type(shape) is str:
        return shape if shape in TYPES else None
    if type(value) is dict:
        parts = zip(shape[1::2], shape[2::2], strict=True)
        return {key: _types(part, value[key], indexed) for key, part in parts}
    if (types := _OF_LISTS.get(shape)) is None:
        types = types_of(value)
        if type(types) is dict:
            indexed.append(types)
        else:
            _keep(_OF_LISTS, shape, types)
    return types


def _keep(known: dict[Any, Any], shape: Any, found: Any) -> None:
    if len(_write(shape)) <= SHAPE_BYTES_MAX:
        if len(known) >= SHAPES_MAX:
            known.clear()
        known[shape] = found
