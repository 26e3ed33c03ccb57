"""Rebuilds a projection's tables in SQLite, and keeps what others have attached to them.

Views and foreign keys name their table, and so survive it. Indexes, triggers and added columns do
not. The *layout*, a stored description of what the projection's last `create` has made,
distinguishes its own from those of others. `CannotPreserve` is raised if one of theirs cannot be
kept.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable
from typing import NamedTuple

from aegis_cluster.databases.address import quoted
from aegis_cluster.databases.catalog import CannotPreserve


class _Object(NamedTuple):
    kind: str
    table: str
    sql: str


def rebuild(
    db: sqlite3.Connection,
    drop: Callable[[], None],
    create: Callable[[], None],
    stored: str | None,
    *,
    is_same_revision: bool,
) -> str:
    """Call `drop` and `create`, and return the new layout. Raises `CannotPreserve`."""
    live = _objects(db)
    drop()
    left = _objects(db)
    create()
    new = {name: item for name, item in _objects(db).items() if name not in left}
    layout = {name: item.sql for name, item in new.items()}
    old: dict[str, str] = layout if stored is None else json.loads(stored)
    is_known = stored is not None or is_same_revision
    for name, was in live.items():
        is_gone = was.kind != "table" and was.table not in new and was.table not in left
        if name in left or old.get(name) == was.sql or layout.get(name) == was.sql:
            continue
        if not is_known and (name in new or is_gone):
            continue  # the revision has changed it
        if was.kind == "table" and (name not in new or name not in old):
            continue
        if not is_known and (was.kind == "trigger" or was.sql.startswith("CREATE UNIQUE")):
            raise CannotPreserve(
                f"an earlier `create` or somebody else has made the {was.kind} {name}"
            )
        if name in new and old.get(name) != layout[name]:
            raise CannotPreserve(
                f"the {was.kind} {name} was changed both in the database and in `create`"
            )
        try:
            _put_back(db, name, was)
        except sqlite3.DatabaseError as error:
            raise CannotPreserve(f"the {was.kind} {name} cannot be kept: {error}") from error
    return json.dumps({name: sql for name, sql in old.items() if name in left} | layout)


def _put_back(db: sqlite3.Connection, name: str, was: _Object) -> None:
    """A table keeps the rows, indexes and triggers that `create` has given it."""
    attached = [item.sql for of, item in _objects(db).items() if item.table == name != of]
    rows = db.execute(f"SELECT * FROM {quoted(name)}") if was.kind == "table" else None
    values = rows.fetchall() if rows else []
    db.execute(f"DROP {was.kind} IF EXISTS {quoted(name)}")
    db.execute(was.sql)
    if rows and values:
        columns = ", ".join(quoted(column) for column, *_ in rows.description)
        holes = ", ".join("?" * len(values[0]))
        db.executemany(f"INSERT INTO {quoted(name)} ({columns}) VALUES ({holes})", values)
    for sql in attached:
        db.execute(sql)


def _objects(db: sqlite3.Connection) -> dict[str, _Object]:
    """Tables come first."""
    cursor = db.cursor()
    cursor.row_factory = None
    rows = cursor.execute(
        "SELECT name, type, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL"
        " AND name NOT GLOB 'sqlite_*' ORDER BY type <> 'table', rowid"
    )
    return {name: _Object(*rest) for name, *rest in rows}
