"""Removes a writer from a target database: its positions, and the tables that it has created.

A writer is a mirror, which applies a CDC topic, or a stream processor with table sinks. A row with
the key prefix `FOLLOWS_PATH` records that a writer uses the schema `public` by choice.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.targets.postgres import FOLLOWS_PATH, PostgresTarget
from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
from aegis_cluster.cdc.targets.target import OFFSETS, PLACEHOLDER
from aegis_cluster.databases.address import Address, quoted
from aegis_cluster.databases.names import name_of
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.stream.sinks.sql_types import is_own
from aegis_cluster.stream.sinks.targets import target_of

if TYPE_CHECKING:
    Target = PostgresTarget | SQLiteTarget

_DEPENDENTS: Final = f"""
SELECT DISTINCT replace(pg_describe_object(classid, objid, 0), 'rule _RETURN on ', '')
FROM pg_depend d WHERE refclassid = 'pg_class'::regclass AND refobjid = to_regclass({PLACEHOLDER})
    AND deptype = 'n' AND NOT EXISTS (SELECT FROM pg_depend part
        WHERE (part.classid, part.objid, part.refobjid) = (d.classid, d.objid, d.refobjid)
        AND part.deptype IN ('a', 'i'))
ORDER BY 1
"""
"""The objects that keep a table from being dropped. Its own constraints are parts of it."""
_IS_OWNER: Final = (
    f"SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = to_regclass({PLACEHOLDER})"
)


@contextmanager
def reading(address: Address) -> Iterator[Target | None]:
    """Open a database, and create nothing there. Yields None for a file that does not exist."""
    if not address.is_postgres and not os.path.exists(address.place):
        yield None
        return
    with closing(target_of(address)) as target:
        target.open_to_read()
        with target.reading():
            yield target


def plan_writer(
    removal: Removal,
    address: Address,
    writer: str,
    is_key: Callable[[str], bool],
    table_of: Callable[[str, int], str | None],
    keeps: Callable[[str], str | None],
) -> None:
    """Plan for a mirror, or for the table sinks of an application. This blocks.

    writer: the name under which it locks the target.
    is_key: chooses its rows in the table of offsets.
    table_of: returns the table that a row's key and partition stand for, if any.
    keeps: returns why a table that the writer has created stays, if it does.
    """
    database = name_of(address)
    with reading(address) as target:
        if target is None:
            removal.notes.append(f"There is no database at {address.place}.")
            return
        if isinstance(target, PostgresTarget):
            target.offsets(writer)  # which finds those that an earlier release has left in `public`
        if target.key_of(OFFSETS) is None:
            return
        rows = target.ask(f"SELECT feed, partition FROM {target.named(OFFSETS)} ORDER BY 1")
        keys = sorted({key for key, _ in rows if is_key(key) or key == FOLLOWS_PATH + writer})
        if not keys:
            return
        named = (table_of(key, partition) for key, partition in rows if is_key(key))
        dropped = []
        for table in (t for t in dict.fromkeys(named) if t and target.key_of(t) is not None):
            why = (
                keeps(table)
                if _has_created(target, table)
                else "nothing shows that Aegis has created it"
            )
            if why is None:
                dropped.append(table)
            else:
                removal.notes.append(f"Table {table} in {database} stays: {why}.")
        refuse_dependents(removal, address, target, dropped)
        artifacts = [Artifact("table", table, database) for table in dropped]
        if all(key in keys for key, _ in rows) and _is_owner(target):
            artifacts.append(Artifact("table", OFFSETS, database))
        else:
            artifacts.append(Artifact(f"rows of {writer} in the table", OFFSETS, database))
    removal.add_blocking(artifacts, partial(_delete, address, writer, keys, dropped))


def refuse_dependents(
    removal: Removal, address: Address, target: Target, tables: Collection[str]
) -> None:
    """Add an obstacle for each view or foreign key of the user that needs one of these tables."""
    for table in tables:
        if isinstance(target, PostgresTarget):
            users = [name for (name,) in target.ask(_DEPENDENTS, target.named(table))]
        else:
            users = [f"{k} {n}" for k, n in _sqlite_users(address.place, table) if n not in tables]
        if users:
            removal.obstacles.append(
                f"Table {table} in {name_of(address)} is needed by {', '.join(users)}. Drop that"
                " first, or add --keep-tables."
            )


def _sqlite_users(path: str, table: str) -> list[tuple[str, str]]:
    """SQLite would drop the table, and leave its views broken."""
    users = []
    read: set[str] = set()

    def note(action: int, name: str | None, *_: str | None) -> int:
        if action == sqlite3.SQLITE_READ and name:
            read.add(name.lower())
        return sqlite3.SQLITE_OK

    with closing(sqlite3.connect(path)) as connection:
        objects = connection.execute("SELECT type, name FROM sqlite_schema").fetchall()
        connection.set_authorizer(note)
        for kind, name in objects:
            read.clear()
            if kind == "view":
                with suppress(sqlite3.OperationalError):  # it is broken, or needs a function
                    connection.execute(f"SELECT * FROM {quoted(name)} LIMIT 0")
            elif kind == "table":
                keys = connection.execute(f"PRAGMA foreign_key_list({quoted(name)})")
                read.update(key[2].lower() for key in keys)
            if table.lower() in read - {name.lower()}:
                users.append((kind, name))
    return users


def _has_created(target: Target, table: str) -> bool:
    return (
        is_own(target, table) if isinstance(target, PostgresTarget) else target.has_created(table)
    )


def _is_owner(target: Target) -> bool:
    """An administrator may have created the table of offsets for this user."""
    return isinstance(target, SQLiteTarget) or target.ask(_IS_OWNER, target.named(OFFSETS))[0][0]


def _delete(address: Address, writer: str, keys: Sequence[str], tables: Sequence[str]) -> None:
    with closing(target_of(address)) as target:
        target.open()
        with target.transaction(writer):
            offsets = target.named(OFFSETS)
            for table in tables:
                target.execute(f"DROP TABLE IF EXISTS {target.named(table)}", ())
            for key in {*keys, FOLLOWS_PATH + writer}:
                target.execute(f"DELETE FROM {offsets} WHERE feed = {PLACEHOLDER}", [key])
            has_rows = f"SELECT 1 FROM {offsets} LIMIT 1"
            if _is_owner(target) and not target.ask(has_rows):
                if isinstance(target, PostgresTarget):  # another writer may be beginning
                    target.execute(f"LOCK TABLE {offsets}", ())
                if not target.ask(has_rows):
                    target.execute(f"DROP TABLE {offsets}", ())
