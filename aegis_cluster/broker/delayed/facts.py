"""The filed facts of tasks, which a timetable keeps as messages that never arrive.

Such a message has many facts, and is due when the last of them is forgotten. So it is replicated,
backed up and copied along its log like any other. The tables here find a fact by its task.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.tasks import ATTEMPT, FACTS, PROGRESS

if TYPE_CHECKING:
    import sqlite3

    from aegis_cluster.broker.delayed.commands import Entry
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import Fact

TABLES: Final = """
CREATE TABLE IF NOT EXISTS filed (message INTEGER PRIMARY KEY, target, due);
CREATE INDEX IF NOT EXISTS filed_by_time ON filed (due);
CREATE INDEX IF NOT EXISTS filed_by_target ON filed (target);
CREATE TABLE IF NOT EXISTS facts (
    target, key, slot, version, message, place, PRIMARY KEY (target, key, slot)
) WITHOUT ROWID;
"""
"""Files of earlier releases lack them, and those releases pass over them."""
FORGOTTEN_AT_ONCE: Final = 200
"""Messages, of which each may have some hundred facts."""


def facts_in(schedule: bytes) -> list[Fact]:
    return FACTS.decode(SCHEDULE.decode(schedule).value)


def index(db: sqlite3.Connection, entry: Entry) -> None:
    """Add the facts of a message, unless it is a copy of a known one."""
    row = entry.id, entry.target, entry.due_ms
    if db.execute("INSERT OR IGNORE INTO filed VALUES (?, ?, ?)", row).rowcount:
        db.executemany(
            "INSERT INTO facts VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (target, key, slot) DO UPDATE"
            " SET version = excluded.version, message = excluded.message, place = excluded.place"
            " WHERE (excluded.version, excluded.message) > (version, message)",
            [
                (entry.target, fact.key, fact.slot, fact.version, entry.id, place)
                for place, fact in enumerate(facts_in(entry.schedule))
            ],
        )


def forget(db: sqlite3.Connection, entries: Iterable[Entry]) -> None:
    for entry in entries:
        db.execute("DELETE FROM filed WHERE message = ?", (entry.id,))
        db.executemany(
            "DELETE FROM facts WHERE target = ? AND key = ? AND slot = ? AND message = ?",
            [(entry.target, fact.key, fact.slot, entry.id) for fact in facts_in(entry.schedule)],
        )


def due(db: sqlite3.Connection, lived_ms: int) -> list[int]:
    """Return the first messages whose facts are forgotten by a time."""
    query = f"SELECT message FROM filed WHERE due <= ? LIMIT {FORGOTTEN_AT_ONCE}"
    return [message for (message,) in db.execute(query, (lived_ms,))]


def of_target(db: sqlite3.Connection, target: LogId) -> list[int]:
    """Return the first messages with facts of a topic."""
    query = f"SELECT message FROM filed WHERE target = ? LIMIT {FORGOTTEN_AT_ONCE}"
    return [message for (message,) in db.execute(query, (target,))]


def find(
    db: sqlite3.Connection,
    schedule_of: Callable[[int], bytes],
    target: LogId,
    keys: Sequence[str],
    *,
    size: int,
    lived_ms: int,
) -> list[Fact]:
    """Return the facts of tasks that are not forgotten by a time.

    size: see `FindFacts`.
    """
    query = (
        "SELECT message, due, place FROM facts JOIN filed USING (message, target)"
        " WHERE target = ? AND key = ? AND due > ?"
    )
    if not size:
        query += f" AND slot != {PROGRESS} AND slot < {ATTEMPT}"
    rows = sorted(row for key in keys for row in db.execute(query, (target, key, lived_ms)))
    found = []
    for (message, due_ms), its_rows in groupby(rows, key=lambda row: row[:2]):
        schedule = SCHEDULE.decode(schedule_of(message))
        facts = FACTS.decode(schedule.value)
        age_ms = schedule.delay_ms - (due_ms - lived_ms)
        for *_, place in its_rows:
            if age_ms < facts[place].keep_ms:  # its neighbors may be kept for longer
                found.append(facts[place].within(size))
                size -= len(found[-1].data or b"")
    return found
