"""The columns that the fields of payloads make."""

from __future__ import annotations

import json
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.client.message_json import jsonable
from aegis_cluster.http.schemas.payloads import names_a_schema
from aegis_cluster.query.shapes import EXACT, WHOLE, Misfit, arrow_type, fitted, is_name, widened

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aegis_cluster.http.schemas.payloads import Decoder
    from aegis_cluster.query.rows import Slices
    from aegis_cluster.query.shapes import Shape

COLUMNS_MAX: Final = 1_000
"""Further fields are only in the column `payload`."""

_WHOLE: Any = Annotated[int, msgspec.Meta(ge=WHOLE[0], le=WHOLE[-1])]
_EXACT: Any = Annotated[float, msgspec.Meta(ge=EXACT[0], le=EXACT[-1])]
_CHECKED: Final[dict[Any, Any]] = {
    None: None,
    bool: bool | None,
    int: _WHOLE | None,
    float: _EXACT | None,
    str: str | None,
}
"""The shapes that msgspec checks while it decodes."""
_READ: Final = msgspec.json.Decoder().decode


class Fields:
    """The fields of one topic, as far as they were seen. registry: gives the loaded decoder."""

    def __init__(self, registry: Callable[[], Decoder]) -> None:
        self._registry = registry
        self.shapes: dict[str, Shape] = {}
        self.lack_something = False
        """Whether some payload has more than these fields show: it is no object, for example."""

    def learn(self, values: Slices) -> None:
        """Widen the shapes, so that these payloads fit."""
        shapes = self.shapes
        for value in map(self._value_of, values.array().drop_null().to_pylist()):
            if type(value) is not dict:
                self.lack_something = True
                continue
            for name, item in value.items():
                if name in shapes or (len(shapes) < COLUMNS_MAX and is_name(name)):
                    shapes[name] = widened(shapes.get(name), item)
                else:
                    self.lack_something = True

    def reader(self, names: Sequence[str], *, misses_none: bool) -> Callable[[Slices], list[Any]]:
        """A function that gives the columns of these fields for payloads, or raises `Misfit`.

        misses_none: a payload with more than the known fields does not fit.
        """
        shapes = [self.shapes[name] for name in names]
        types = list(map(arrow_type, shapes))
        quick = self._quick_reader(names, misses_none=misses_none)

        def read(values: Slices) -> list[Any]:
            if not names and not misses_none:
                return []
            columns = quick(values)
            if columns is None:
                objects = self._objects(values, misses_none=misses_none)
                columns = [
                    [fitted(each.get(name), shape) for each in objects]
                    for name, shape in zip(names, shapes, strict=True)
                ]
            return list(map(pa.array, columns, types))

        return read

    def _quick_reader(
        self, names: Sequence[str], *, misses_none: bool
    ) -> Callable[[Slices], list[list[Any]] | None]:
        """A function that decodes many objects by one call, and passes over the other fields. It
        returns None if that fails."""
        kinds: dict[str, Any] = dict.fromkeys(self.shapes if misses_none else (), msgspec.Raw)
        for name in names:
            shape = self.shapes[name]
            kinds[name] = Any if isinstance(shape, list | dict) else _CHECKED.get(shape, Any)
        slots = {name: f"field{number}" for number, name in enumerate(kinds)}
        try:
            row = msgspec.defstruct(
                "Row",
                [(slots[name], kind, None) for name, kind in kinds.items()],
                rename={slot: name for name, slot in slots.items()},
                forbid_unknown_fields=misses_none,
                gc=False,
            )
        except ValueError:  # a name with a quote
            return lambda _: None
        decode = msgspec.json.Decoder(row).decode_lines

        def column(name: str, rows: list[Any]) -> list[Any]:
            items, shape = list(map(attrgetter(slots[name]), rows)), self.shapes[name]
            return [fitted(item, shape) for item in items] if kinds[name] is Any else items

        def read(values: Slices) -> list[list[Any]] | None:
            with suppress(ValueError, RecursionError):
                rows = decode(values.object_lines())
                if len(rows) == len(values.sizes):
                    return [column(name, rows) for name in names]
            return None

        return read

    def _objects(self, values: Slices, *, misses_none: bool) -> list[dict[str, Any]]:
        objects = []
        for data in values.array().to_pylist():
            value = {} if data is None else self._value_of(data)
            if type(value) is not dict:
                if misses_none and not self.lack_something:
                    raise Misfit
                value = {}
            elif misses_none:
                for name in value.keys() - self.shapes.keys():
                    has_room = len(self.shapes) < COLUMNS_MAX and is_name(name)
                    if has_room or not self.lack_something:
                        raise Misfit
            objects.append(value)
        return objects

    def _value_of(self, data: bytes) -> Any:
        if names_a_schema(data):
            return self._registry().value_of(data)
        for read in (_READ, json.loads):  # the second takes NaN, as Python's producers write it
            with suppress(ValueError, RecursionError):
                return read(data)
        return data

    def texts(self, values: Slices) -> Any:
        """Keys or whole payloads as text. Bytes that are not UTF-8 become {"base64": …}."""
        array = values.array()
        if not pc.any(pc.starts_with(array, b"\0")).as_py():
            with suppress(pa.ArrowInvalid):
                return array.cast(pa.string())
        return pa.array(list(map(self.text_of, array.to_pylist())), pa.string())

    def text_of(self, data: bytes | None) -> str | None:
        if data is None:
            return None
        if names_a_schema(data) and (text := self._registry().text_of(data)) is not None:
            return text
        try:
            return data.decode()
        except UnicodeDecodeError:
            return json.dumps(jsonable(data))
