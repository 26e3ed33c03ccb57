"""Measures how much log the server keeps for a slot, and warns before it is too much.

PostgreSQL keeps its log on the database's disk until the change feed has it. So the connector warns
early, and drops the slot at the limit `keeps_max`. Then changes are missing from the feed, which
the next start reports.

`synchronous_standby_names = '*'` also counts readers of slots as standbys: then commits wait until
the feed has them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from aegis_cluster.basics.quantities import size_text

WARN_AT: Final = 0.5
"""The part of the limit at which the connector warns."""
UNLIMITED: Final = 20 << 30
"""The limit for warnings if none is set, in bytes. The slot is not dropped there."""


class PostgresLag(NamedTuple):
    """The lag of a feed behind the server.

    bytes: the size of the log that the slot still keeps. This includes open transactions, and some
        megabytes even if there are none.
    seconds: the time since the commit of the transaction that is being read; 0: there is none.
    """

    bytes: int
    seconds: float


class RetainedLog(NamedTuple):
    """The log that a slot keeps.

    size: its bytes.
    lacking: the number of them that the feed lacks.
    left: the number of bytes that may follow before the server invalidates the slot; None: any
        number.
    is_read: whether a connector reads the slot.
    is_standby: whether the server counts the connector as a synchronous standby.
    """

    size: int
    lacking: int
    left: int | None
    is_read: bool
    is_standby: bool = False

    def is_above(self, limit: int | None) -> bool:
        """Whether the slot keeps more than a limit; None: no limit."""
        return limit is not None and self.size > limit


def retained_log(ask: Callable[..., list[Any]], slot: str) -> RetainedLog | None:
    """Return the log that a slot keeps, or None if there is no such slot or it is lost."""
    rows = ask(
        "SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::int8,"
        " pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::int8, safe_wal_size, active,"
        " EXISTS (SELECT FROM pg_stat_replication WHERE pid = active_pid AND sync_state <> 'async')"
        " FROM pg_replication_slots WHERE slot_name = %s AND restart_lsn IS NOT NULL",
        slot,
    )
    return RetainedLog(*rows[0]) if rows else None


def retention_warning(slot: str, have: RetainedLog, own_max: int | None) -> str | None:
    """Return a warning if the slot keeps too much log or delays commits, otherwise None."""
    warnings = [_too_much(slot, have, own_max), _WAITS if have.is_standby else None]
    return " ".join(filter(None, warnings)) or None


_WAITS: Final = (
    "The server takes the connector for a synchronous standby, so commits wait for the feed. Name"
    " the standbys in synchronous_standby_names, not '*'."
)


def _too_much(slot: str, have: RetainedLog, own_max: int | None) -> str | None:
    ends = "the server sets no limit (max_slot_wal_keep_size)"
    limit = UNLIMITED
    if have.left is not None:
        limit = have.size + have.left
        ends = f"at {_megabytes(limit)} the server takes it away (max_slot_wal_keep_size)"
    if own_max is not None and (own_max <= limit or have.left is None):
        limit = own_max
        ends = f"at {size_text(own_max)} it is dropped (keeps_max)"
    if have.size < WARN_AT * limit:
        return None
    is_behind = have.lacking > have.size // 2
    why = "the feed is behind" if is_behind else "a transaction has been open for long"
    return f"The slot {slot} keeps {_megabytes(have.size)} of the server's log, as {why}; {ends}."


def dropped_slot_message(slot: str, have: RetainedLog) -> str:
    """Return the message about a dropped slot."""
    return (
        f"The slot {slot} kept {_megabytes(have.size)} of the server's log, which is more than"
        " keeps_max allows, and was dropped; changes are missing from the feed."
    )


def _megabytes(size: int) -> str:
    return size_text(max(1, size >> 20) << 20)
