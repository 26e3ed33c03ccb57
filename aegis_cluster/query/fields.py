"""Infers columns from the fields of JSON payloads, and builds their Arrow arrays.

A field's shape is its inferred type, which is `MIXED_TYPE` (text) if no type holds all values.
Declared types come from a schema or the user. A name's stem ignores case and the prefix `payload_`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial, reduce
from typing import TYPE_CHECKING, Any, Final

import msgspec
import pyarrow as pa

from aegis_cluster.query.decoding import UNDECODED
from aegis_cluster.query.names import pattern_of_others, stem_of
from aegis_cluster.query.parser import Parser
from aegis_cluster.query.shapes import (
    MIXED_TYPE,
    arrow_type,
    completed,
    is_name,
    to_arrow_value,
    widened,
    with_text,
)
from aegis_cluster.query.wanted import overridden
from aegis_cluster.schemas.declared import merged, nested_type
from aegis_cluster.wire.exact_json import Number

if TYPE_CHECKING:
    from aegis_cluster.query.remarks import NulledValues
    from aegis_cluster.query.rows import BinaryColumn
    from aegis_cluster.query.shapes import InferredType, Path
    from aegis_cluster.query.wanted import WantedColumns
    from aegis_cluster.schemas.declared import DeclaredTypes

COLUMNS_MAX: Final = 1_000
"""Further fields are only in the column `payload`, unless the query names them."""

_READ_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_READ: Final = msgspec.json.Decoder(float_hook=Number).decode
_READ_ODD: Final = partial(json.loads, parse_float=Number, parse_constant=Number)
"""A parser that takes NaN, as Python's producers write it."""


class Fields:
    """The fields of one topic, as far as they were seen or declared."""

    def __init__(self, wanted: WantedColumns) -> None:
        self._wanted = wanted
        self._stems = set(map(stem_of, wanted.names))
        self._is_named = lru_cache(4 * COLUMNS_MAX)(lambda name: stem_of(name) in self._stems)
        self._declared: dict[str, DeclaredTypes] = {}
        self._of_all: DeclaredTypes = None
        """The type of every field, if payloads are maps."""
        self._types: dict[str, DeclaredTypes] = wanted.types or {}
        """The declared ones, with the user's."""
        self._seen: dict[str, InferredType] = {}
        self._outline: Any = None
        self._parsed = ""
        self.as_text: frozenset[Path] = frozenset()
        self.has_hidden_content = False
        """Whether some payload has more than these fields show: it is no object, for example."""
        self.version = 0
        """A number that rises whenever a column that the reader may use appears, or gets another
        type."""
        self.reread_version = 0
        """The last version at which the values of such a column had to be seen again."""
        self._renew()

    def is_used(self, name: str) -> bool:
        return self._wanted.takes_all or self._is_named(name)

    def _type_of(self, name: str) -> DeclaredTypes:
        return self._types.get(name, self._of_all)

    def _renew(self) -> None:
        names = filter(is_name, self._seen | self._types)
        self.shapes = {name: completed(self._seen.get(name), self._type_of(name)) for name in names}
        self.shown: dict[str, InferredType] = with_text(self.shapes, self.as_text)
        used = list(filter(self.is_used, self.shapes))
        takes_all = self._wanted.takes_all
        if repr(self.shown) != self._parsed:  # dicts in another order are equal
            others = pattern_of_others(self._wanted.names, used)
            self._parsed = repr(self.shown)
            self.parser = Parser(self.shown, used, misses_none=takes_all, others=others)
        types = [(name, arrow_type(self.shapes[name])) for name in used]
        outline = types if takes_all else dict(types), takes_all and self.has_hidden_content
        self.version += outline != self._outline
        self._outline = outline

    def show_as_text(self, paths: frozenset[Path]) -> None:
        if paths != self.as_text:
            self.as_text = paths
            self._renew()

    def declare(self, found: Sequence[DeclaredTypes]) -> None:
        """Declare the types of fields. The values seen of a field no longer count if the field gets
        another declaration."""
        declared = reduce(merged, (each for each in found if type(each) is dict), self._declared)
        of_maps = (nested_type(each) for each in found if type(each) in (list, tuple))
        of_all = reduce(merged, of_maps, self._of_all)
        if (declared, of_all) != (self._declared, self._of_all):
            before = {name: self._type_of(name) for name in self._seen}
            self._declared = declared
            self._of_all = of_all
            self._types = overridden(declared, self._wanted.types)
            changed = [name for name, kind in before.items() if kind != self._type_of(name)]
            if any(self.is_used(name) and self._seen[name] is not None for name in changed):
                self.version = self.reread_version = self.version + 1
            self._seen |= dict.fromkeys(changed)
            self._renew()

    def forget(self) -> None:
        self._seen = {}
        self._declared = {}
        self._types = self._wanted.types or {}
        self._renew()

    def learn(
        self, values: BinaryColumn, losses: NulledValues, *, all_fields: bool = False
    ) -> list[dict[str, Any]]:
        """Widen the shapes, so that these payloads fit. Returns their fields."""
        # `may_need_all`: the parser fails at unknown fields, even if they are not wanted.
        helps_parser = self.parser.may_need_all and MIXED_TYPE not in self._seen.values()
        all_fields |= self._wanted.takes_all or helps_parser
        payloads = values.array.to_pylist()
        objects = [self._object(data, losses, all_fields=all_fields) for data in payloads]
        seen = self._seen
        for each in objects:
            for name, item in each.items():
                if name in seen or self._has_capacity(name):
                    seen[name] = widened(seen.get(name), item, self._type_of(name))
                else:
                    self.has_hidden_content = True
        self._renew()
        return objects

    def _has_capacity(self, name: str) -> bool:
        is_known = name in self._types or self._is_named(name)
        return is_name(name) and (is_known or len(self._seen) < COLUMNS_MAX)

    def _object(self, data: bytes, losses: NulledValues, *, all_fields: bool) -> dict[str, Any]:
        for read in (_READ if all_fields else self._named_fields, _READ_ODD):
            with suppress(ValueError, RecursionError):
                if type(value := read(data)) is dict:
                    return value
        self.has_hidden_content = True
        if data != UNDECODED:
            losses.undecoded("A payload is no JSON object; see the column payload.")
        return {}

    def _named_fields(self, data: bytes) -> dict[str, Any]:
        return {
            name: _READ(raw) for name, raw in _READ_FIELDS(data).items() if self._is_named(name)
        }

    def columns(
        self, names: Iterable[str], objects: list[dict[str, Any]], losses: NulledValues
    ) -> dict[str, Any]:
        """The columns of these fields. Raises `Mismatch`."""

        def column(name: str) -> Any:
            shape = self.shown[name]
            lost = partial(losses.lost, name)
            cells = [to_arrow_value(each.get(name), shape, lost) for each in objects]
            return pa.array(cells, arrow_type(shape))

        return {name: column(name) for name in names}
