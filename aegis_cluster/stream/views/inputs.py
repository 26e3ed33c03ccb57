"""Turns the stored rows of a view's inputs into Arrow's arrays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from aegis_cluster.stream.views.values import Incoming

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.tables.specs import View, ViewSource


class Input(Protocol):
    """A table or a topic, as far as a view reads it."""

    @property
    def columns(self) -> tuple[Incoming, ...]:
        """At least one."""

    def arrays(self, rows: Sequence[Any]) -> list[Any]:
        """Return the columns of stored rows, in forms that DuckDB casts to their types."""

    def differs(self, old: Any, new: Any) -> bool:
        """Whether two rows may differ in these columns."""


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

    def arrays(self, rows: Sequence[Any]) -> list[Any]:
        return [it.array([row.get(it.name) for row in rows]) for it in self.columns]

    def differs(self, old: Any, new: Any) -> bool:
        for column in self.columns:
            if old.get(column.name) != new.get(column.name):
                return True
        # Python takes 1, 1.0 and True for equal.
        return any(repr(old.get(it.name)) != repr(new.get(it.name)) for it in self.columns)
