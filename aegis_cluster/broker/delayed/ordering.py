"""Keeps delayed messages with an absolute due time in order: by that time, then by offset.

A due time includes the message's latency to the leader, which differs from one to the next
(`due_of`). So each new message is compared with its neighbours in that order, and whichever would
overtake another is put off. Nothing is brought forward, so no message is early.

Neighbours are those of one *line*: the messages of a key, or those without one. A line's reach, the
longest postponement, limits how long a client with a wrong clock can hold back the messages of
others. A new message also stays behind its neighbour in the whole topic, but puts off none there:
that could break their line.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import sqlite3

    from aegis_cluster.broker.delayed.commands import TimetableEntry
    from aegis_cluster.wire.messages.delayed import Schedule

TOPIC_REACH_MS: Final = 1_000
KEY_REACH_MS: Final = 30_000
"""A message may be under way for so long, during a failover."""
_WHOLE_TOPIC = -1
_NO_KEY = -2

_NEIGHBOUR: Final = """SELECT at, id, due, partition FROM lines JOIN messages USING (id)
    WHERE lines.target = ? AND line = ? AND (at, lines.id)"""
_BEFORE: Final = f"{_NEIGHBOUR} < (?, ?) ORDER BY at DESC, lines.id DESC LIMIT 1"
_AFTER: Final = f"{_NEIGHBOUR} > (?, ?) ORDER BY at, lines.id LIMIT 1"
_PUT_OFF: Final = "UPDATE messages SET due = ? WHERE id = ?"


def create_lines(db: sqlite3.Connection, waiting: int) -> None:
    """Add the table of lines, which a file of release 0.3 lacks. Triggers take messages out, also
    in that release.

    waiting: the last state in which a message's time may change.
    """
    remove = "BEGIN DELETE FROM lines WHERE id = old.id; END"
    for statement in (
        "TABLE IF NOT EXISTS lines (id INTEGER, line, target, at, PRIMARY KEY (id, line))"
        " WITHOUT ROWID",
        "INDEX IF NOT EXISTS by_line ON lines (target, line, at, id)",
        f"TRIGGER IF NOT EXISTS line_deleted AFTER DELETE ON messages {remove}",
        "TRIGGER IF NOT EXISTS line_left AFTER UPDATE OF state ON messages"
        f" WHEN new.state > {waiting} {remove}",
    ):
        db.execute(f"CREATE {statement}")


def put_in_order(db: sqlite3.Connection, entry: TimetableEntry, schedule: Schedule) -> set[int]:
    """Add a stored message to its lines. Returns the partitions of others that were put off."""
    spread = _NO_KEY if schedule.key is None else entry.spread  # the hash of the key
    own_reach_ms = TOPIC_REACH_MS if schedule.key is None else KEY_REACH_MS
    due = entry.due_ms
    for line, reach_ms in ((_WHOLE_TOPIC, TOPIC_REACH_MS), (spread, own_reach_ms)):
        place = entry.target, line, schedule.at_ms, entry.id
        db.execute("INSERT INTO lines (target, line, at, id) VALUES (?, ?, ?, ?)", place)
        for _, before, before_due, _ in db.execute(_BEFORE, place).fetchall():
            if before_due - entry.due_ms < reach_ms:
                due = max(due, _behind(before, before_due, entry.id))
    if due != entry.due_ms:
        db.execute(_PUT_OFF, (due, entry.id))
    if not schedule.delay_ms:  # or a stream of overdue messages would hold back all others
        return set()
    return _put_off_later(db, (entry.target, spread), (schedule.at_ms, entry.id), due, own_reach_ms)


def _put_off_later(
    db: sqlite3.Connection,
    line: tuple[int, int],
    place: tuple[int | None, int],
    due: int,
    reach_ms: int,
) -> set[int]:
    """Put off the messages after a time of day and id that would overtake the one there."""
    moved = set()
    while row := db.execute(_AFTER, (*line, *place)).fetchone():
        at, message, its_due, partition = row
        due = _behind(place[1], due, message)
        if not 0 < due - its_due < reach_ms:
            break
        db.execute(_PUT_OFF, (due, message))
        moved.add(partition)
        place = at, message
    return moved


def _behind(first: int, due: int, second: int) -> int:
    """The earliest due time with which one message follows another. Equal times go by id."""
    return due + (second < first)
