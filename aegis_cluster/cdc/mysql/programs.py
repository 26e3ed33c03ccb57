"""Decides whether a statement that has changed rows may have changed those of a captured table.

The log has only the statement's text. It names the tables and views that are written, and the
functions that are called. Their triggers and definitions may name others, and so on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from aegis_cluster.cdc.mysql.connection import fetch_rows, literal
from aegis_cluster.cdc.mysql.tokens import Dialect, Name, NotUnderstood, TokenCursor, tokens


class StoredPrograms:
    """The triggers, views and routines that the user sees."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._texts: dict[Name, list[str | None]] = {}
        self._sees_all: bool | None = None

    def forget(self) -> None:
        """Read the definitions again when they are needed."""
        self._texts.clear()
        self._sees_all = None

    @property
    def sees_all(self) -> bool:
        """Whether the user sees the triggers of all databases."""
        if self._sees_all is None:
            grants = [grant for (grant,) in fetch_rows(self._connection, "SHOW GRANTS")]
            rights = (grant.partition(" ON *.* ")[0] for grant in grants if " ON *.* " in grant)
            self._sees_all = any("TRIGGER" in text or "ALL PRIV" in text for text in rights)
        return self._sees_all

    def exists(self, name: Name) -> bool:
        """Whether there is a view or a routine of this name, or a table with triggers."""
        return bool(self._of(name))

    def mentioned(self, names: Iterable[Name]) -> set[Name] | None:
        """Return all names in the programs that belong to these names, and in theirs in turn. None:
        a program cannot be read."""
        mentioned = set[Name]()
        waiting = [*names]
        while waiting:
            name = waiting.pop()
            for text in self._of(name):
                if not text:
                    return None
                try:
                    words = TokenCursor(tokens(text, Dialect()), name.database)
                    new = {other for other, _ in words.names()} - mentioned
                except NotUnderstood:
                    return None
                mentioned |= new
                waiting += new
        return mentioned

    def _of(self, name: Name) -> list[str | None]:
        if name not in self._texts:
            database = literal(name.database)
            quoted_name = literal(name.name)
            self._texts[name] = [
                text
                for column, view, schema, table in (
                    ("ACTION_STATEMENT", "TRIGGERS", "EVENT_OBJECT_SCHEMA", "EVENT_OBJECT_TABLE"),
                    ("VIEW_DEFINITION", "VIEWS", "TABLE_SCHEMA", "TABLE_NAME"),
                    ("ROUTINE_DEFINITION", "ROUTINES", "ROUTINE_SCHEMA", "ROUTINE_NAME"),
                )
                for (text,) in fetch_rows(
                    self._connection,
                    f"SELECT {column} FROM information_schema.{view} WHERE {schema} = {database}"
                    f" AND {table} = {quoted_name}",
                )
            ]
        return self._texts[name]
