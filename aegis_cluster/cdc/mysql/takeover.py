"""Continues a feed with the log of another server, which has the same transactions at other places.

The log is read by GTIDs, from the change feed's newest mark on. The partitions already have some of
the transactions after that, and the `Tail` in each one's own mark lists their GTIDs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.mysql.connection import LostLog, fetch_rows, is_mariadb, literal
from aegis_cluster.cdc.mysql.gtids import UNKNOWN_GTID_SET, Gtids, MariaDBGtidSet, MySQLGtidSet
from aegis_cluster.cdc.mysql.progress import CaptureProgress, LogPosition, Tail

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import RowChange
    from aegis_cluster.cdc.source import PartitionResumeState


def tail_of(point: PartitionResumeState) -> Tail:
    """Return what a partition has. Raises `LostLog` if its mark does not say so."""
    progress = CaptureProgress.stored([point])[0] if point.mark else None
    progress = progress or CaptureProgress("", LogPosition(0, 0))
    tail = progress.notes.tail or Tail(progress.gtids, progress.position)
    if tail.gtids == UNKNOWN_GTID_SET or point.position > tail.position:
        raise LostLog("The feed has changes of which this server's log does not say where.")
    return tail


def check_has(connection: Any, gtids: str) -> None:
    """Raise `LostLog` unless the server has these transactions."""
    if is_mariadb(connection):
        ((logged, applied),) = fetch_rows(
            connection, "SELECT @@gtid_binlog_state, @@gtid_slave_pos"
        )
        has_all = MariaDBGtidSet(gtids).is_within(f"{logged},{applied}")
    else:
        sql = f"SELECT GTID_SUBSET({literal(gtids)}, @@GLOBAL.gtid_executed)"
        has_all = fetch_rows(connection, sql) == [("1",)]
    if not has_all:
        raise LostLog("This server does not have all transactions that the feed has.")


class Overlap:
    """The part of the log after a mark that each partition has. It is false once all that is
    passed.

    kind: the server's sets of GTIDs.
    start: the transactions before the mark.
    """

    def __init__(
        self, kind: type[Gtids] = MySQLGtidSet, start: str = "", tails: Sequence[Tail] = ()
    ) -> None:
        self._tails = tails
        self._sets: list[Any] = [kind(f"{tail.gtids},{tail.gtid}") for tail in tails]
        self._sets = [had.after(kind(start)) for had in self._sets]

    @classmethod
    def of(cls, connection: Any, start: str, points: Sequence[PartitionResumeState]) -> Overlap:
        """Return the overlap of a feed with this server's log. Raises `LostLog`."""
        if start in ("", UNKNOWN_GTID_SET):
            raise LostLog("The feed has no GTIDs.")
        tails = [tail_of(point) for point in points]
        for gtids in {start, *(text for tail in tails for text in (tail.gtids, tail.gtid))}:
            check_has(connection, gtids)
        return cls(MariaDBGtidSet if is_mariadb(connection) else MySQLGtidSet, start, tails)

    def __bool__(self) -> bool:
        return any(self._sets)

    def shares(
        self, gtid: str, changes: list[RowChange], first: int
    ) -> Iterator[tuple[list[RowChange], frozenset[int]]]:
        """Yield changes of the transaction that is being read, with the partitions that lack them.

        first: the number of its changes before these.
        """
        had = [0] * len(self._sets)
        for number, (gtids, tail) in enumerate(zip(self._sets, self._tails, strict=True)):
            if gtid and gtids.awaits(gtid):
                sent = tail.changes - first if tail.gtid == gtid else len(changes)
                had[number] = max(0, min(sent, len(changes)))
        for start, end in pairwise(sorted({*had, len(changes)})):
            yield changes[start:end], frozenset(n for n, count in enumerate(had) if count <= start)

    def passed(self, gtid: str) -> None:
        """Note that a transaction was read."""
        if gtid:
            for gtids in self._sets:
                gtids.passed(gtid)
