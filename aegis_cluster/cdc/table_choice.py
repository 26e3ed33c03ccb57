"""Decides which tables of a database a source captures."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cdc.names import is_pattern, is_table, normalize_case
from aegis_cluster.cdc.source import table_names

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource

_FENCES: Final = "aegis_stream_fences"
"""A `DatabaseSink` creates this table, which the targets of mirrors lack."""
_EXCLUDED: Final = "\0"
"""Marks the patterns of `exclude` in the stored form. No name contains this character."""


class TableChoice(NamedTuple):
    """The choice of tables.

    tables: names and patterns of the tables to capture; None: all.
    exclude: names and patterns of those among them that are left out.
    descendants: a wanted table brings its partitions and inheritance children.
    """

    tables: Sequence[str] | None = None
    exclude: Sequence[str] = ()
    descendants: bool = False

    @classmethod
    def of(
        cls, tables: str | Sequence[str] | None, exclude: str | Sequence[str] = ()
    ) -> TableChoice:
        """Return the choice for the arguments of a source. Raises `Misuse`."""
        wanted = None if tables is None else table_names(tables)
        return cls(wanted, table_names(exclude) if exclude else ())

    @property
    def named(self) -> list[str]:
        """The tables that are wanted by name, and so have to exist."""
        return [name for name in self.tables or () if not is_pattern(name)]

    def has(self, source: ChangeSource, usual_schema: str = "") -> bool:
        """Whether a table is to be captured.

        usual_schema: that of names without a schema. Patterns without one match in all schemas.
        """
        if source.table == _FENCES and _FENCES not in self.named:
            return False
        if self.exclude and is_table(source, self.exclude):
            return False
        if self.tables is None:
            return True
        spellings = {source.full_name, source.table if source.schema == usual_schema else ""}
        spellings = {normalize_case(source, name) for name in spellings}
        return any(
            is_table(source, [name])
            if is_pattern(name)
            else normalize_case(source, name) in spellings
            for name in self.tables
        )

    def may_have(self, source: ChangeSource) -> bool:
        """Like `has`, without knowing the usual schema and whether the server ignores case."""
        lowered = source._replace(schema=source.schema.lower(), table=source.table.lower())
        is_wanted = is_table(lowered, (name.lower() for name in self.tables or ["*"]))
        return is_wanted and not is_table(source, self.exclude)

    def stored(self) -> list[str] | None:
        """Return the choice as one list, for the stored resume state; None: all tables."""
        if self.tables is None and not self.exclude:
            return None
        return [*(self.tables or ["*"]), *(_EXCLUDED + name for name in self.exclude)]

    @classmethod
    def from_stored(cls, names: Sequence[str] | None) -> TableChoice:
        """Return the choice for which `stored` has returned these names."""
        if names is None:
            return cls()
        return cls(
            [name for name in names if not name.startswith(_EXCLUDED)],
            [name[1:] for name in names if name.startswith(_EXCLUDED)],
        )
