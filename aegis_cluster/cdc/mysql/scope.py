"""Names the tables of a change feed, and compares names as the server does.

The feed of one database calls a table `orders`. That of several calls it `shop.orders`, and its
changes have the database as their schema.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.mysql.connection import Address, fetch_rows
from aegis_cluster.cdc.mysql.tokens import Name
from aegis_cluster.cdc.table_choice import TableChoice

CONNECTOR: Final = "mysql"


class Scope:
    """The captured tables.

    feed: the source's name.
    database: that of the address.
    others: further databases; None: names have no database.
    ignores_case: whether the server has `lower_case_table_names`.
    """

    def __init__(
        self,
        feed: str,
        database: str,
        others: Sequence[str] | None,
        choice: TableChoice,
        *,
        ignores_case: bool = False,
    ) -> None:
        self.feed = feed
        self.choice = choice
        self.ignores_case = ignores_case
        self.has_schemas = others is not None
        self.databases = list(dict.fromkeys(map(self.normalized, [database, *(others or ())])))
        tables = None if choice.tables is None else [*map(self.normalized, choice.tables)]
        self._choice = TableChoice(tables, [*map(self.normalized, choice.exclude)])
        self._spellings: dict[str, str] = {}

    def with_choice(self, databases: Sequence[str], choice: TableChoice) -> Scope:
        """Return the scope of the same feed with other settings."""
        first, others = (databases[0], databases) if databases else (self.databases[0], None)
        return Scope(self.feed, first, others, choice, ignores_case=self.ignores_case)

    def normalized(self, name: str) -> str:
        """Return a form of a name that is equal for names which the server treats as equal."""
        return name.lower() if self.ignores_case else name

    def normalize_case(self, table: Name) -> Name:
        """Like `normalized`, for a table with its database."""
        return Name(self.normalized(table.database), self.normalized(table.name))

    def spell(self, table: Name) -> str:
        """Note how the catalog spells a table of a captured database. Returns its name."""
        name = self._joined(table)
        if self.ignores_case:  # with the value 2 of its setting, the server keeps capitals
            self._spellings[name.lower()] = name
        return name

    def name(self, table: Name) -> str | None:
        """Return the name of a table in the feed, or None if its database is not captured."""
        if self.normalized(table.database) not in self.databases:
            return None
        return self._spelled(self._joined(table))

    def named(self, name: str) -> str:
        """Return the name in the feed of a table that a user has named."""
        database, dot, _ = name.partition(".")
        if self.has_schemas and not (dot and self.normalized(database) in self.databases):
            name = f"{self.databases[0]}.{name}"
        return self._spelled(name)

    def captured(self, *tables: Name) -> list[str]:
        """Return the names in the feed of those tables that are wanted."""
        return self.wanted(name for name in map(self.name, tables) if name is not None)

    def wanted(self, names: Iterable[str]) -> list[str]:
        """Return those names that are wanted."""
        usual = self.databases[0] if self.has_schemas else ""
        sources = ((name, self.source(self.normalized(name))) for name in names)
        return [
            name
            for name, source in sources
            if self._choice.has(source, usual) and source.schema in ("", *self.databases)
        ]

    def source(self, name: str) -> ChangeSource:
        """Return the source of a table's changes."""
        schema, _, table = name.partition(".") if self.has_schemas else ("", "", name)
        return ChangeSource(self.feed, schema, table, CONNECTOR)

    def table(self, name: str) -> Name:
        """Return the table that has this name in the feed."""
        source = self.source(name)
        return Name(source.schema or self.databases[0], source.table)

    def _joined(self, table: Name) -> str:
        return str(table) if self.has_schemas else table.name

    def _spelled(self, name: str) -> str:
        return self._spellings.get(self.normalized(name), self.normalized(name))


def scope_of(connection: Any, address: Address, name: str, tables: TableChoice) -> Scope:
    """Return the captured tables of a source, whose names are compared as this server does."""
    ((case,),) = fetch_rows(connection, "SELECT @@lower_case_table_names")
    return Scope(name, address.database, address.others, tables, ignores_case=case != "0")
