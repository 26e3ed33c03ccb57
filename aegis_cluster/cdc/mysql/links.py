"""Finds the tables whose rows the server changes, without logging it, when others are written.

InnoDB changes the children of a foreign key with CASCADE or SET NULL itself, and the log has only
the parent's rows. A MERGE table has the rows of its parts, and the log names only the table that
was written.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.cdc.mysql.connection import (
    FORBIDDEN,
    NO_SUCH_TABLE,
    fetch_rows,
    import_driver,
    literal,
    quoted,
    variables,
)
from aegis_cluster.cdc.mysql.system_catalog import MERGE
from aegis_cluster.cdc.mysql.tokens import Dialect, Name, TokenCursor, tokens

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.scope import Scope
    from aegis_cluster.cdc.mysql.system_catalog import TableDefinition

KEY = "key"
INTO_PART = "into part"
FROM_PART = "from part"
"""The kinds of links: a foreign key, and the two directions between a MERGE table and its part."""
_CHANGING: Final = ("CASCADE", "SET NULL", "SET DEFAULT")


class CascadeLink(NamedTuple):
    """Writes to `parent` may change `child`.

    columns: those of the parent whose update does so.
    """

    parent: Name
    child: Name
    kind: str = KEY
    on_delete: bool = True
    columns: tuple[str, ...] = ()


def links_in(sql: str, table: Name) -> Iterator[CascadeLink]:
    """Yield the links in the definition of a table, as SHOW CREATE TABLE has it."""
    definition = TokenCursor(tokens(sql, Dialect()), table.database)
    for clause in _list(definition):
        if clause.seek("REFERENCES"):
            parent = clause.name()
            columns = tuple(column.identifier().lower() for column in _list(clause))
            actions = {
                clause.next().keyword: clause.take(*_CHANGING)
                for _ in iter(lambda: clause.seek("ON"), "")  # noqa: B023 - used up at once
            }
            if any(actions.values()):
                on_update = columns if actions.get("UPDATE") else ()
                yield CascadeLink(parent, table, KEY, bool(actions.get("DELETE")), on_update)
    if definition.seek("UNION"):
        for part in [clause.name() for clause in _list(definition)]:
            yield from (CascadeLink(table, part, INTO_PART), CascadeLink(part, table, FROM_PART))


def _list(sql: TokenCursor) -> Iterator[TokenCursor]:
    """Pass the next pair of parentheses, and return the parts of their content."""
    while sql and sql.peek().keyword != "(":
        sql.next()
    return TokenCursor(sql.group()[1:-1], sql.database).parts()


def links_of(
    connection: Any, scope: Scope, tables: Iterable[TableDefinition]
) -> tuple[set[CascadeLink], set[Name]]:
    """Return the links that lead to captured tables, and the parents whose own keys the user may
    not see.

    tables: those of the captured databases.
    """
    tables = [table for table in tables if not table.refusal]
    waiting = {
        Name(table.database, table.name) for table in tables if table.engine.lower() == MERGE
    }
    has_keys = not logs_cascades(connection)
    if has_keys:
        for database in scope.databases:
            names = fetch_rows(
                connection,
                "SELECT TABLE_NAME FROM information_schema.KEY_COLUMN_USAGE WHERE TABLE_SCHEMA ="
                f" {literal(database)} AND REFERENCED_TABLE_NAME IS NOT NULL",
            )
            children = (Name(database, name) for (name,) in names)
            waiting.update(child for child in children if scope.captured(child))
    links = set[CascadeLink]()
    hidden = set[Name]()
    seen = set[Name]()
    while waiting := waiting - seen:
        seen.add(table := waiting.pop())
        try:
            sql = f"SHOW CREATE TABLE {quoted(table.database)}.{quoted(table.name)}"
            definition = fetch_rows(connection, sql)[0][1]
        except import_driver().MySQLError as error:
            if error.args[0] not in FORBIDDEN | NO_SUCH_TABLE:
                raise
            hidden.update([table] if error.args[0] in FORBIDDEN else [])
            continue
        if isinstance(definition, bytes):
            definition = definition.decode("utf-8", "replace")
        for link in links_in(definition, table):
            links.add(
                link._replace(
                    parent=scope.normalize_case(link.parent), child=scope.normalize_case(link.child)
                )
            )
            waiting.update([link.parent] if link.kind == KEY else [])
    return links, hidden


def logs_cascades(connection: Any) -> bool:
    """Whether the server logs the rows that foreign keys change, as MySQL does from 9.6 on."""
    return "OFF" in variables(connection, "innodb_native_foreign_keys").values()


def reached(links: Iterable[CascadeLink], first: Iterable[CascadeLink]) -> set[Name]:
    """Return the children of some links, with all tables that these change in turn."""
    further = [link for link in links if link.kind != INTO_PART]
    children = set[Name]()
    new = {link.child for link in first}
    while new:
        children |= new
        new = {link.child for link in further if link.parent in new} - children
    return children
