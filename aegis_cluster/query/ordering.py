"""Notices a query that orders text which is all numbers: "9.90" is then more than "100.00"."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.compute as pc

if TYPE_CHECKING:
    from aegis_cluster.query.shapes import Path

_NUMBER: Final = r"^\s*([+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?)?\s*$"
"""Also an empty text, which CSV has for a missing value."""


class OrderedTexts:
    """Watches the values of the text columns with these names, in lower case."""

    def __init__(self, names: Collection[str]) -> None:
        self._names = names
        self._with_numbers: set[Path] = set()
        self._with_words: set[Path] = set()

    def watch(self, batch: Any) -> None:
        for name, column in zip(batch.schema.names, batch.columns, strict=True):
            for path, texts in self._texts(column, (name,)):
                if pc.all(pc.match_substring_regex(texts, _NUMBER)).as_py() is False:
                    self._with_words.add(path)
                elif pc.any(pc.match_substring_regex(texts, r"\d")).as_py():
                    self._with_numbers.add(path)

    @property
    def of_numbers(self) -> set[Path]:
        return self._with_numbers - self._with_words

    def _texts(self, array: Any, path: Path) -> Iterator[tuple[Path, Any]]:
        if not self._names:
            return
        if pa.types.is_struct(array.type):
            for field, part in zip(array.type, array.flatten(), strict=True):
                yield from self._texts(part, (*path, field.name))
        elif pa.types.is_list(array.type):
            yield from self._texts(array.flatten(), path)
        elif array.type == pa.string() and self._is_watched(path):
            yield path, array

    def _is_watched(self, path: Path) -> bool:
        return path[-1].lower() in self._names and path not in self._with_words
