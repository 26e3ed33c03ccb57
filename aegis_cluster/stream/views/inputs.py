"""Converts the pages of a captured table's log to the columns that views read."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

import pyarrow as pa

from aegis_cluster.stream.views.values import JSON_STRING, InputColumn, literal

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.tables.specs import View, ViewSource

_WHOLE_KEY: Final = r"""TRY_CAST(regexp_extract(key, '^\{"[^"]*":(-?\d+)\}$', 1) AS BIGINT)"""
_KEY_VALUES: Final = rf"regexp_replace(key, '{JSON_STRING}:({JSON_STRING}|[^,]*)', '\1', 'g')"
_NAME: Final = f"CASE WHEN whole IS NULL THEN {_KEY_VALUES} END"
_NUMBER: Final = "coalesce(whole, (hash(name) >> 1)::BIGINT)"


class Input(Protocol):
    """A table or a topic, as far as views read it."""

    @property
    def columns(self) -> tuple[InputColumn, ...]: ...

    def converted(self, changes: Any) -> tuple[Any, str]:
        """Return an Arrow table for changes of its log, and a query over `changes` that gives its
        rows the columns which `SharedTable` stages."""


class TableInput(NamedTuple):
    """A captured table."""

    columns: tuple[InputColumn, ...]

    @classmethod
    def of(cls, source: ViewSource, catalogs: Mapping[str, Catalog]) -> TableInput | None:
        """Return all columns of a table; None unless a catalog has it."""
        catalog = catalogs.get(source.topic)
        if catalog is None or len(found := catalog.named(source.table)) != 1:
            return None
        return cls(tuple(InputColumn.of(catalog.connector, column) for column in found[0].columns))

    def needed_by(self, view: View) -> TableInput:
        """Return the columns that a view may read."""
        if view.has_star:
            return self
        names = {name.lower() for name in view.names}
        needed = tuple(column for column in self.columns if column.name.lower() in names)
        return TableInput(needed or (InputColumn("", "BIGINT"),))

    def converted(self, changes: Any) -> tuple[Any, str]:
        return with_part_numbers(changes), _conversion(self.columns)


@lru_cache(maxsize=256)
def _conversion(columns: tuple[InputColumn, ...]) -> str:
    # With a slash in front, a path is a JSON pointer, which can name any column.
    names = (column.name.replace("~", "~0").replace("/", "~1") for column in columns)
    paths = ", ".join(literal(f"/{name}") for name in names)
    texts = f"json_extract_string(row, [{paths}])" if paths else "NULL"
    rows = identified(f"{texts} AS texts", "types", "sequence")
    picked = "".join(f", texts[{at + 1}] AS text{at}" for at in range(len(columns)))
    values = "".join(f", {column.value(f'text{at}')} AS c{at}" for at, column in enumerate(columns))
    misfits = ", ".join(
        column.misfit(f"text{at}", f"c{at}", "types") for at, column in enumerate(columns)
    )
    report = "CASE WHEN list_count(misfits) > 0 THEN to_json(misfits) END"
    selected = "".join(f"c{at}, " for at in range(len(columns)))
    typed = f"SELECT *{values} FROM (SELECT *{picked} FROM ({rows}))"
    return (
        f"SELECT {selected}{report}, sequence, part, number, name, is_deleted"
        f" FROM (SELECT *, [{misfits}]::VARCHAR[] AS misfits FROM ({typed}))"
    )


def part_number(part: str) -> int:
    """Return the number that stands for the name of a table's part."""
    return int.from_bytes(blake2b(part.encode(), digest_size=8).digest())


def with_part_numbers(changes: Any) -> Any:
    """Replace the name of each change's part by its number."""
    parts = changes["part"].combine_chunks().dictionary_encode()
    numbers = pa.array(map(part_number, parts.dictionary.to_pylist()), pa.uint64())
    return changes.drop_columns("part").append_column("part", numbers.take(parts.indices))


def identified(*more: str) -> str:
    """Return a query for what identifies the rows of `changes`, and for further expressions.

    Most keys are one whole number, by which DuckDB finds a row quickly. Any other has its values as
    the `name`, and their hash as the `number`. Names of columns do not count, since a migration
    may change them.
    """
    first = ", ".join([f"{_WHOLE_KEY} AS whole, key, part, row IS NULL AS is_deleted", *more])
    named = f"SELECT * EXCLUDE (key), {_NAME} AS name FROM (SELECT {first} FROM changes)"
    return f"SELECT *, {_NUMBER} AS number FROM ({named})"
