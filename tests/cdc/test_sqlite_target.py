"""Names that differ only in case are distinct in PostgreSQL and equal in SQLite."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.cdc import (
    ChangeSource,
    Insert,
    Position,
    SourceError,
    SQLiteTarget,
    Truncate,
)
from aegis_cluster.cdc.mirror.mirror import Mirror

if TYPE_CHECKING:
    from pathlib import Path


def insert(table: str, connector: str = "postgresql", **row: Any) -> Insert:
    return Insert(
        source=ChangeSource("shop", "public", table, connector), position=Position(2, 0),
        timestamp=datetime.now(UTC), key={"id": 1}, new_row={"id": 1, **row},
    )  # fmt: skip


def truncate(table: str) -> Truncate:
    return Truncate(
        source=ChangeSource("shop", "public", table, "postgresql"), position=Position(1, 0),
        timestamp=datetime.now(UTC), key=None,
    )  # fmt: skip


def apply(path: Path, *changes: Any) -> None:
    """Apply the changes with a new mirror."""
    engine: Any = None  # the mirror does not use it here
    target = SQLiteTarget(path)
    mirror = Mirror(engine, "shop", target, ["*"])
    target.open()
    try:
        with target.transaction("shop"):
            mirror._emptied(changes, mirror._have())
            mirror._changes([change for change in changes if isinstance(change, Insert)])
    finally:
        target.close()


def rows(path: Path, table: str) -> list[Any]:
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(f'SELECT * FROM "{table}"').fetchall()


def test_tables_with_names_that_differ_only_in_case_are_not_mixed(tmp_path: Path) -> None:
    copy = tmp_path / "copy.db"
    with pytest.raises(SourceError, match=r"'public\.user'"):
        apply(copy, insert("User", name="Ann"), insert("user", name="system"))
    apply(copy, insert("User", name="Ann"))
    with pytest.raises(SourceError, match=r"'public\.user'"):
        apply(copy, insert("user", name="system"))
    apply(copy, truncate("user"))
    assert rows(copy, "User") == [(1, "Ann")]


def test_a_table_that_changes_the_case_of_its_name_keeps_its_copy(tmp_path: Path) -> None:
    copy = tmp_path / "copy.db"
    apply(copy, insert("User", name="Ann"))
    apply(copy, truncate("User"))
    apply(copy, insert("user", name="Bob"))
    assert rows(copy, "User") == [(1, "Bob")]
    apply(tmp_path / "other.db", insert("User", "sqlite", name="Ann"))
    # An SQLite source has only one table here, too.
    apply(tmp_path / "other.db", insert("user", "sqlite", name="Bob"))
    assert rows(tmp_path / "other.db", "User") == [(1, "Bob")]


def test_columns_with_names_that_differ_only_in_case_are_not_mixed(tmp_path: Path) -> None:
    copy = tmp_path / "copy.db"
    apply(copy, insert("t", Name="A", Ä=1, ä=2))
    with pytest.raises(SourceError, match="columns Name and name"):
        apply(copy, insert("t", Name="A", name="b"))
    assert rows(copy, "t") == [(1, "A", 1, 2)]


def keyed(key: str, number: int) -> Insert:
    return replace(insert("t"), key={key: number}, new_row={key: number, "name": "Ann"})


def test_a_mirrored_table_that_gets_another_key_is_recreated_with_its_indexes(
    tmp_path: Path,
) -> None:
    copy = tmp_path / "copy.db"
    apply(copy, keyed("id", 1))
    with closing(sqlite3.connect(copy)) as connection:
        connection.execute("CREATE INDEX names ON t (name)")
    apply(copy, truncate("t"), keyed("code", 7), keyed("code", 7))
    with closing(sqlite3.connect(copy)) as connection:
        assert connection.execute("SELECT code, name FROM t").fetchall() == [(7, "Ann")]
        names = [row[1] for row in connection.execute("PRAGMA index_list(t)")]
    assert "names" in names


def test_a_table_that_the_user_created_keeps_its_key(tmp_path: Path) -> None:
    copy = tmp_path / "copy.db"
    with closing(sqlite3.connect(copy)) as connection:
        connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, code INTEGER, name TEXT)")
    with pytest.raises(SourceError, match="no primary key on code; add a unique index"):
        apply(copy, keyed("code", 7))
    with closing(sqlite3.connect(copy)) as connection:
        connection.execute("CREATE UNIQUE INDEX codes ON t (code)")
    apply(copy, keyed("code", 7), keyed("code", 7))
    assert rows(copy, "t") == [(1, 7, "Ann")]


def test_an_unsigned_number_that_sqlite_cannot_hold_is_text(tmp_path: Path) -> None:
    apply(tmp_path / "copy.db", insert("t", "mysql", fits=2**63 - 1, hash=2**63))
    assert rows(tmp_path / "copy.db", "t") == [(1, 2**63 - 1, str(2**63))]
