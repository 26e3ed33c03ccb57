"""Converts the pages of a captured table's log to the columns that views read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from aegis_cluster.stream.views.values import JSON_STRING, Incoming, literal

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
    def columns(self) -> tuple[Incoming, ...]: ...

    def converted(self, connection: Any, changes: Any) -> Any:
        """Return DuckDB's relation for changes of its log, as `SharedTable` stages them."""


class TableInput(NamedTuple):
    """A captured table."""

    columns: tuple[Incoming, ...]

    @classmethod
    def of(cls, source: ViewSource, catalogs: Mapping[str, Catalog]) -> TableInput | None:
        """Return all columns of a table; None unless a catalog has it."""
        catalog = catalogs.get(source.topic)
        if catalog is None or len(found := catalog.named(source.table)) != 1:
            return None
        return cls(tuple(Incoming.of(catalog.connector, column) for column in found[0].columns))

    def needed_by(self, view: View) -> TableInput:
        """Return the columns that a view may read."""
        if view.has_star:
            return self
        names = {name.lower() for name in view.names}
        needed = tuple(column for column in self.columns if column.name.lower() in names)
        return TableInput(needed or (Incoming("", "BIGINT"),))

    def converted(self, connection: Any, changes: Any) -> Any:
        # With a slash in front, a path is a JSON pointer, which can name any column.
        names = (it.name.replace("~", "~0").replace("/", "~1") for it in self.columns)
        paths = ", ".join(literal(f"/{name}") for name in names)
        texts = f"json_extract_string(row, [{paths}])" if paths else "NULL"
        rows = identified(connection.from_arrow(changes), f"{texts} AS texts", "types", "sequence")
        pairs = [(column, f"texts[{at + 1}]") for at, column in enumerate(self.columns)]
        values = [column.value(text) for column, text in pairs]
        misfits = [column.misfit(text, "types") for column, text in pairs]
        report = "NULL"
        if misfits:
            has_misfit = f"coalesce({', '.join(misfits)}) IS NOT NULL"
            report = f"CASE WHEN {has_misfit} THEN to_json([{', '.join(misfits)}]) END"
        return rows.select(", ".join([*values, report, "sequence, part, number, name, is_deleted"]))


def identified(changes: Any, *more: str) -> Any:
    """Select what identifies the rows of a relation of changes, and further expressions.

    Most keys are one whole number, by which DuckDB finds a row quickly. Any other has its values as
    the `name`, and their hash as the `number`. Names of columns do not count, since a migration
    may change them.
    """
    first = ", ".join([f"{_WHOLE_KEY} AS whole, key, part, row IS NULL AS is_deleted", *more])
    named = changes.select(first).select(f"* EXCLUDE (key), {_NAME} AS name")
    return named.select(f"* EXCLUDE (part, whole), hash(part) AS part, {_NUMBER} AS number")
