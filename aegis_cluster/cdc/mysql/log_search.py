"""Finds places in the binary log of MySQL or MariaDB, apart from the stream that is captured."""

from __future__ import annotations

import contextlib
from typing import Any, Final

from aegis_cluster.cdc.mysql import binlog
from aegis_cluster.cdc.mysql.connection import (
    Address,
    LogReader,
    LostLog,
    connect,
    fetch_rows,
    is_mariadb,
    literal,
)
from aegis_cluster.cdc.mysql.gtids import MariaDBGtidSet
from aegis_cluster.cdc.mysql.progress import STEP, CaptureProgress, LogPosition
from aegis_cluster.cdc.mysql.settings import (
    log_files,
)
from aegis_cluster.cdc.mysql.tokens import Name
from aegis_cluster.errors import SourceUnavailable

FIRST_OFFSET: Final = 4
"""The offset of the first event in a file."""


def ends_before(files: dict[int, tuple[str, int]], position: LogPosition) -> bool:
    """Whether a log with these files does not reach a place."""
    return files.get(position.file, ("", 0))[1] < position.offset


def prepared_in(earlier: LogReader, transaction: str, end: int) -> set[Name] | None:
    """Return the tables of the last prepared transaction with this id before an offset of a file.
    None: there is none, or it has statements."""
    changed = None
    tables = set[Name]()
    statements = 0
    while True:
        event = earlier.next()
        if event.type in binlog.BEGINS:
            tables = set()
            statements = 0
        elif event.type == binlog.TABLE_MAP:
            tables.add(Name(*binlog.table_name(event)))
        elif event.type in binlog.QUERIES:
            statements += not binlog.query_of(event).sql.startswith((b"XA ", b"SAVEP", b"ROLLB"))
        elif event.type == binlog.XA_PREPARE and binlog.prepared_as(event) == transaction:
            changed = None if statements else tables
        if event.end >= end or event.type in binlog.HEARTBEATS:
            return changed


def find_prepared(
    control: Any, address: Address, server_id: int, transaction: str, commit: LogPosition
) -> set[Name] | None:
    """Search the log backwards, file by file, for the tables of a prepared transaction."""
    for number, (name, size) in sorted(log_files(control).items(), reverse=True):
        if number <= commit.file:
            end = commit.offset if number == commit.file else size
            with contextlib.closing(connect(address)) as connection:
                # Without GTIDs, the file and offset say where to start.
                earlier = LogReader(connection, name, FIRST_OFFSET, server_id, MariaDBGtidSet())
                if (tables := prepared_in(earlier, transaction, end)) is not None:
                    return tables
    return None


def gtids_at_end(control: Any, at: LogPosition) -> tuple[str, bool]:
    """Return the GTIDs up to the log's end `at`, and whether MySQL's `gtid_mode` is on."""
    is_on = False
    if is_mariadb(control):
        files = log_files(control)
        if at.file not in files:
            raise SourceUnavailable("The server's log has just been reset or purged.")
        name = literal(files[at.file][0])
        ((gtids,),) = fetch_rows(control, f"SELECT BINLOG_GTID_POS({name}, {at.offset})")
    else:
        sql = "SELECT @@GLOBAL.gtid_executed, @@GLOBAL.gtid_mode = 'ON'"
        ((gtids, mode),) = fetch_rows(control, sql)
        is_on = mode == "1"
    return gtids or "", is_on


def check_contains(
    files: dict[int, tuple[str, int]], progress: CaptureProgress, newest: int
) -> None:
    """Raise `LostLog` unless the log's files reach from the resume position to its last change.

    newest: that change's place, encoded as (`base` + file) * `STEP` + offset.
    """
    if progress.at.file not in files:
        raise LostLog(f"The server has no file {progress.at.file} of its log any more.")
    # `base` keeps positions rising when the numbers of the files begin again.
    highest = LogPosition(*divmod(max(0, newest - progress.base * STEP), STEP))
    if ends_before(files, progress.at) or ends_before(files, max(highest, progress.at)):
        raise LostLog("The server's log ends before the feed's place: it has started a new one.")
