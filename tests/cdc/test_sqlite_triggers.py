"""Changes keep their order when the application has triggers, too."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.cdc import SQLiteSource, Truncate
from tests.cdc.model import Runner, exactly, replayed_tables

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

STAMP = """
CREATE TRIGGER stamp AFTER INSERT ON USERS BEGIN
    UPDATE users SET mail = mail || ' stamped' WHERE id = NEW.id; END;
CREATE TRIGGER again AFTER UPDATE OF name ON users BEGIN
    UPDATE users SET mail = mail || ' again' WHERE id = NEW.id; END;
CREATE TRIGGER spam AFTER INSERT ON users WHEN NEW.name = 'spam' BEGIN
    DELETE FROM users WHERE id = NEW.id; END;
"""
WRITES = """
INSERT INTO users VALUES (3, 'Cy', 'cy@x'), (4, 'spam', 'spam@x');
UPDATE users SET name = 'Rob' WHERE id = 2;
INSERT OR REPLACE INTO users VALUES (5, 'Ann', 'ann@x');
"""


def rows(connection: sqlite3.Connection) -> list[object]:
    cursor = connection.execute("SELECT id, name, mail FROM users")
    names = ("id", "name", "mail")
    return sorted((exactly(dict(zip(names, row, strict=True))) for row in cursor), key=repr)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["quiet", "at once", "away", "released"])
def test_a_trigger_created_during_the_capture_keeps_the_order_of_changes(
    shop: Path, connection: sqlite3.Connection, when: str
) -> None:
    """The trigger changes the row once more, and SQLite runs it before older triggers.

    quiet: the connector notices the trigger before any change; at once: changes follow before it
    notices; away: no connector is running; released: release 0.1.0 has read such changes in the
    order of its log.
    """

    async def work() -> None:
        runner = Runner(lambda: SQLiteSource(shop), 1, random.Random(1), crashes=0)
        connection.execute("CREATE UNIQUE INDEX mails ON users (mail)")
        await runner.drain()
        if when in ("away", "released"):
            await runner.die()
        connection.executescript(STAMP)
        if when == "quiet":
            before = len(runner.feed.changes())
            await runner.drain()
            assert len(runner.feed.changes()) == before  # no table is read again without need
        connection.executescript(WRITES)
        if when == "released":
            connection.execute("DELETE FROM _aegis_cdc_state WHERE key = 'ordered'")
            connection.execute("DELETE FROM _aegis_cdc_log")
        await runner.drain()
        assert replayed_tables(runner.feed.changes()).get("users") == rows(connection)
        voided = [change for change in runner.feed.changes() if isinstance(change, Truncate)]
        assert bool(voided) == (when != "quiet")
        connection.executescript("DELETE FROM users WHERE id > 2;" + WRITES)
        await runner.drain()
        await runner.die()
        assert replayed_tables(runner.feed.changes()).get("users") == rows(connection)

    asyncio.run(work())


@pytest.mark.parametrize(
    ("action", "is_void"),
    [
        ("INSERT INTO audit_of_users VALUES (NEW.id)", False),
        ("INSERT INTO counted VALUES (NEW.id)", True),
        ("DELETE FROM teams", True),
        ("UPDATE Users SET mail = ''", True),
    ],
)
def test_rows_are_read_again_only_if_a_trigger_may_have_changed_them(
    shop: Path, connection: sqlite3.Connection, action: str, is_void: bool
) -> None:
    """The trigger changes the table itself, by another trigger, or by a foreign key; the file is
    one of release 0.1.0."""

    async def work() -> None:
        runner = Runner(lambda: SQLiteSource(shop), 1, random.Random(1), crashes=0)
        connection.executescript(
            "CREATE TABLE audit_of_users (x); CREATE TABLE counted (x);"
            "CREATE TABLE teams (id PRIMARY KEY);"
            "ALTER TABLE users ADD COLUMN team REFERENCES teams ON DELETE CASCADE;"
            "CREATE TRIGGER one AFTER INSERT ON counted BEGIN UPDATE users SET mail = ''; END"
        )
        await runner.drain()
        await runner.die()
        connection.execute("DELETE FROM _aegis_cdc_state WHERE key = 'ordered'")
        connection.execute(f"CREATE TRIGGER two AFTER INSERT ON users BEGIN {action}; END")
        await runner.drain()
        await runner.die()
        voided = {
            change.source.table for change in runner.feed.changes() if isinstance(change, Truncate)
        }
        assert voided == ({"users"} if is_void else set())

    asyncio.run(work())
