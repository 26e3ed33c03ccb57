"""Keeps a worker that has lost its partition from writing to a `DatabaseSink`; notices lost rows.

A task *claims* its row in a table of the database with a random token, and then has the consumer
group confirm that the partition is still its own. So every later owner claims the row later. Each
transaction locks the row and checks the token. An epoch would not do: it begins again when a group
is deleted or restored.

Another row for each sink counts the task's rows, through all its owners. The worker commits that
count with its offsets. A lower count in the database reveals lost commits. A database without that
row has lost it if it is the same database as before, and is otherwise a new target.
"""

from __future__ import annotations

import asyncio
import logging
import re
import uuid
import zlib
from collections.abc import Awaitable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from aegis_cluster.basics.names import bounded_name
from aegis_cluster.databases import positions
from aegis_cluster.databases.drivers import Connector
from aegis_cluster.databases.errors import error_line, is_unavailable
from aegis_cluster.errors import AegisError, ProcessingFailed, TransactionAborted
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.database import BatchWriter, DatabaseSink
from aegis_cluster.stream.sinks.outage import Outage

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition

LOG = logging.getLogger(__name__)
FENCES: Final = "aegis_stream_fences"
CREATE: Final = (
    f"CREATE TABLE {FENCES} (task VARCHAR(190) PRIMARY KEY, token CHAR(32), written NUMERIC(19))"
)
_SAMPLES: Final = 8
"""The number of rows by which the size of a batch is estimated."""


class Member(Protocol):
    """The part of a worker's `Membership` that its sinks use."""

    is_stopping: bool

    async def confirm(self, partition: TopicPartition) -> None: ...
    async def until_stopped(self, work: Awaitable[None]) -> None: ...


class Written(NamedTuple):
    """A task's count of rows for one sink.

    database: the `Connector.identity` of the database that got the last of these rows.
    """

    rows: int = 0
    database: str = ""


class _Unclaimed(Exception):
    """The task's row does not have its token."""


class _MissingRows(Exception):
    """The database has only so many rows of the task, and so lacks some before this batch."""


class _Fenced(BatchWriter):
    """The transactions of one batch.

    rows: the keys of the task's row and of its count.
    before: the count before the batch.
    """

    def __init__(
        self, connector: Connector, rows: tuple[str, str], token: str, before: Written
    ) -> None:
        super().__init__(connector)
        (self._task, self._count) = rows
        self._token = token
        self.first, self.database = before
        self.has_moved = False
        """Whether the last claim has found another database than the one before."""
        self.is_first = False
        """Whether an earlier owner may have written rows beyond its last commit."""

    def begin(self) -> None:
        super().begin()
        try:
            rows = self._locked_rows()
            token = rows[self._task][0]
            written = rows[self._count][1]
        except Exception as error:
            if is_unavailable(error):
                raise
            raise _Unclaimed(error) from error
        if token != self._token:
            raise _Unclaimed
        if written < self.first:
            raise _MissingRows(written)
        if self.is_first:
            self.first = written
            self.is_first = False
        self.done = written - self.first
        while self.done in self.refused:
            self.done += 1

    def _locked_rows(self) -> dict[str, tuple[str | None, int]]:
        keys = [self._task, self._count]
        if self.connector.is_postgres:  # one round trip, and no dead row
            return _rows(self.connector, keys, " ORDER BY task FOR UPDATE")
        self.connector.execute(f"UPDATE {FENCES} SET token = token WHERE task = '{self._task}'")
        return _rows(self.connector, keys)

    def commit(self, done: int) -> None:
        written = self.first + max(done, self.done)
        self.connector.execute(
            f"UPDATE {FENCES} SET written = {written} WHERE task = '{self._count}'"
        )
        super().commit(done)

    def claim(self) -> Exception | None:
        """Put the token into the task's row. Returns the error if the database does not let it."""
        claim = (
            f"DELETE FROM {FENCES} WHERE task = '{self._task}'",
            f"INSERT INTO {FENCES} VALUES ('{self._task}', '{self._token}', 0)",
        )
        with self.connector.connected():
            database = self.connector.identity()
            self.has_moved = bool(self.database and database) and self.database != database
            if self._failure_of(*claim) is not None:
                self._failure_of(CREATE)  # another worker may create it at the same time
                if error := self._failure_of(*claim):
                    return error
            self.connector.begin()
            if not _rows(self.connector, [self._count]):
                self._begin_count()
            self.connector.commit()
        self.database = database
        return None

    def _begin_count(self) -> None:
        count = self.first if self.has_moved else 0
        self.connector.execute(f"INSERT INTO {FENCES} VALUES ('{self._count}', NULL, {count})")
        if count:
            LOG.warning(
                "%s writes to another database, which does not get its %d earlier rows. `aegis"
                " stream reset` writes all rows again. %s", self._task, count, RESET_CAVEAT,
            )  # fmt: skip

    def _failure_of(self, *statements: str) -> Exception | None:
        """Run a transaction, and return its error. Raises that of an outage."""
        try:
            self.connector.begin()
            for statement in statements:
                self.connector.execute(statement)
            self.connector.commit()
        except Exception as error:
            if is_unavailable(error):
                raise
            with suppress(Exception):
                self.connector.rollback()
            return error
        return None


def _rows(
    connector: Connector, keys: Iterable[str], locking: str = ""
) -> dict[str, tuple[str | None, int]]:
    listed = ", ".join(f"'{key}'" for key in keys)
    query = f"SELECT task, token, written FROM {FENCES} WHERE task IN ({listed})"
    rows = connector.execute(query + locking)
    return {key: (token, int(written)) for key, token, written in rows}


def _plain(name: str) -> str:
    return re.sub(r"[^\w./-]", "_", name)


def has_written(application_id: str, sink: DatabaseSink) -> bool:
    """Whether a sink's database has counted rows of an application. This blocks."""
    prefix = _plain(f"{application_id}/")[:100]
    connector = Connector(sink.connect)
    with connector.connected():
        try:
            rows = connector.execute(f"SELECT task FROM {FENCES} WHERE written > 0")
        except Exception as error:
            if is_unavailable(error):
                raise
            return False  # there is no such table
        return any(task.startswith(prefix) for (task,) in rows)


class DatabaseSinks:
    """The `DatabaseSink`s of one worker.

    outage: set while one of their databases does not answer.
    """

    def __init__(self, application_id: str, sinks: Iterable[DatabaseSink]) -> None:
        self.application_id = application_id
        # The last written batches, kept to write them again if a database loses commits.
        self.recent: positions.RecentWrites[tuple[list[Any], dict[int, Exception]]] = (
            positions.RecentWrites()
        )
        self.outage: Outage | None = None
        self.by_name: dict[str, DatabaseSink] = {}
        """Each is named after its statement, since the names of steps change with the topology."""
        for sink in {id(sink): sink for sink in sinks}.values():
            statement = str(getattr(sink, "statement", ""))  # a subclass may write without one
            digest = f"{zlib.crc32(statement.encode()):08x}"
            self.by_name[f"{digest}.{sum(n.startswith(digest) for n in self.by_name)}"] = sink
        self.names = {id(sink): name for name, sink in self.by_name.items()}
        self.connectors = {
            id(sink): Connector(getattr(sink, "connect", "")) for sink in self.by_name.values()
        }
        self._check_at = 0.0
        self.has_lost = False
        """Whether a task has found rows missing since the last `check_for_lost_rows`."""

    def pause_s(self, error: Exception) -> float:
        self.outage = self.outage or Outage(self.application_id)
        return self.outage.pause_s(error)

    async def check_for_lost_rows(
        self, writers: list[FencedWriter], now: float, *, is_last: bool = False
    ) -> None:
        """Notice lost rows also in tasks that write no more. Raises the errors of their `write`."""
        is_urgent = is_last or self.has_lost
        self.has_lost = False
        is_due = is_urgent or now >= self._check_at
        self._check_at = now + positions.LOSS_CHECK_INTERVAL_S if is_due else self._check_at
        for name, sink in self.by_name.items():
            is_polled = is_due and (is_urgent or not self.connectors[id(sink)].is_file)
            some = [
                writer
                for writer in writers
                if writer.count(name) and (is_polled or name in writer.unchecked)
            ]
            if some and (is_due or not self.outage):
                await self._repair(sink, await self._behind(sink, some))

    async def _repair(self, sink: DatabaseSink, writers: list[FencedWriter]) -> None:
        """One error names the losses of all tasks, so that one restart is enough."""
        losses: list[AegisError] = []
        for writer in writers:
            try:
                await writer.write(sink, [])
            except AegisError as error:
                if "sql" not in error.details:
                    raise
                losses.append(error)
            except Exception as error:
                text = f"{self.application_id} cannot use the database of a sink"
                raise ProcessingFailed(f"{text}: {error_line(error)}.") from error
        if losses:
            rows, sql = ([loss.details[name] for loss in losses] for name in ("rows", "sql"))
            raise self.lost(sum(rows), "; ".join(sql)) from losses[0].__cause__

    def lost(self, rows: int, sql: str) -> ProcessingFailed:
        """Return the error for rows that cannot be written again.

        sql: gives them up.
        """
        app = self.application_id
        return ProcessingFailed(
            f"The database of a DatabaseSink lacks the last {rows:,} rows of {app}: it was restored"
            f" or emptied, or has failed over. Stop the workers, and run `aegis stream reset {app}`"
            f" to write all rows again. {RESET_CAVEAT} To continue without them, run there: {sql}",
            rows=rows,
            sql=sql,
        )

    async def _behind(self, sink: DatabaseSink, writers: list[FencedWriter]) -> list[FencedWriter]:
        connector = self.connectors[id(sink)]
        name = self.names[id(sink)]
        by_key = {writer.key_of(name): writer for writer in writers}

        def read() -> dict[str, tuple[str | None, int]]:
            with connector.connected():
                connector.begin()
                rows = _rows(connector, by_key)
                connector.rollback()  # a pooler closes a connection that is left in a transaction
                return rows

        try:
            rows = await in_thread_to_end(read)
        except Exception as error:  # noqa: BLE001 - of any driver; `write` says what is wrong
            if is_unavailable(error):
                self.pause_s(error)
                return []
            rows = {}
        self.outage = None
        for writer in writers:
            writer.unchecked.discard(name)
        return [
            writer
            for key, writer in by_key.items()
            if rows.get(key, ("", 0))[1] < writer.count(name)
        ]


class FencedWriter:
    """Writes the rows of one task to its `DatabaseSink`s.

    written: the task's count of rows, by the name of the sink.
    unchecked: the names whose count was not compared with the database yet.
    """

    def __init__(
        self,
        sinks: DatabaseSinks,
        member: Member,
        source: TopicPartition,
        written: Mapping[str, Written],
    ) -> None:
        self._sinks = sinks
        self._member = member
        self._source = source
        self._task = bounded_name(_plain(f"{sinks.application_id}/{source}"), bytes_max=190)
        self.written = {name: count for name, count in written.items() if name in sinks.by_name}
        self.unchecked = {*self.written}
        self._token = ""
        self._begun: set[int] = set()
        self._is_fenced: dict[int, bool] = {}
        """The sinks with a confirmed claim, and those whose database takes none, by `id`."""

    def count(self, name: str) -> int:
        return self.written.get(name, Written()).rows

    def key_of(self, name: str) -> str:
        """Return the key of the row that counts this task's rows for a sink."""
        return bounded_name(self._task, f"/{name}", bytes_max=190)

    async def write(self, sink: DatabaseSink, rows: list[Any]) -> dict[int, Exception]:
        """Do what `DatabaseSink.write` does, and wait while the database is unavailable. Raises
        `MemberFenced`, `ProcessingFailed` if the database has lost rows for good, and
        `TransactionAborted` if the worker is stopped meanwhile."""
        self._token = self._token or uuid.uuid4().hex
        name = self._sinks.names[id(sink)]
        batch = self._batch(sink, self.written.get(name, Written()))
        batch.is_first = id(sink) not in self._begun
        while True:
            try:
                try:
                    refused = await self._attempt(sink, rows, batch)
                    break
                except _MissingRows as behind:
                    with suppress(_MissingRows):  # once more
                        await self._write_again(sink, range(behind.args[0], batch.first), batch)
                    continue
            except Exception as error:
                if isinstance(error, AegisError) or not is_unavailable(error):
                    raise
                pause_s = self._sinks.pause_s(error)
            await self._member.until_stopped(asyncio.sleep(pause_s))
            if self._member.is_stopping:
                raise TransactionAborted("The database of a sink is unavailable.")
        self._sinks.outage = None
        if self._is_fenced[id(sink)]:
            self._begun.add(id(sink))
            span = range(batch.first, batch.first + len(rows))
            self.written[name] = Written(span.stop, batch.database)
            samples = rows[:: len(rows) // _SAMPLES + 1]
            size = sum(len(repr(row)) + 150 for row in samples) * len(rows) // (len(samples) or 1)
            self._sinks.recent.add((self._token, name), span, (rows, refused), size)
        return refused

    def _batch(self, sink: DatabaseSink, before: Written) -> _Fenced:
        rows = self._task, self.key_of(self._sinks.names[id(sink)])
        return _Fenced(self._sinks.connectors[id(sink)], rows, self._token, before)

    async def _write_again(self, sink: DatabaseSink, lost: range, then: _Fenced) -> None:
        await self._member.confirm(self._source)  # a successor's claim may be lost, too
        name = self._sinks.names[id(sink)]
        self._sinks.has_lost = True
        if (batches := self._sinks.recent.covering((self._token, name), lost)) is None:
            raise self._lost(sink, lost)
        LOG.info(
            "The database of %s has lost %d rows; they are written again.", self._task, len(lost)
        )
        for span, (rows, known) in batches:
            batch = self._batch(sink, Written(span.start, then.database))
            refused = await self._attempt(sink, rows, batch)
            if refused.keys() - known.keys():
                raise self._lost(sink, lost) from refused[min(refused.keys() - known.keys())]

    def _lost(self, sink: DatabaseSink, lost: range) -> ProcessingFailed:
        key = self.key_of(self._sinks.names[id(sink)])
        sql = f"UPDATE {FENCES} SET written = {lost.stop} WHERE task = '{key}'"
        return self._sinks.lost(len(lost), sql)

    async def _attempt(
        self, sink: DatabaseSink, rows: list[Any], batch: _Fenced
    ) -> dict[int, Exception]:
        for _ in range(3):  # a former owner may claim the row, too, before it finds itself out
            if id(sink) not in self._is_fenced:
                await self._claim(sink, batch)
            if not self._is_fenced[id(sink)]:
                break
            try:
                return await in_thread_to_end(partial(sink._write, rows, batch))  # noqa: SLF001
            except _Unclaimed:
                del self._is_fenced[id(sink)]
        else:
            self._do_without(sink, "the table does not keep its rows")
        await self._member.confirm(self._source)
        return await sink.write(rows) if rows else {}

    async def _claim(self, sink: DatabaseSink, batch: _Fenced) -> None:
        await self._member.confirm(self._source)  # so as not to disturb the next owner
        if getattr(sink.write, "__func__", None) is not DatabaseSink.write:
            self._do_without(sink, "its write() is overridden")
        elif error := await in_thread_to_end(batch.claim):
            if (
                batch.first and not batch.has_moved
            ):  # it had the table before, so rows may be missing
                raise ProcessingFailed(
                    f"{self._task} cannot use {FENCES} any more: {error_line(error)}. Let its user"
                    f" read and write this table: {CREATE}"
                ) from error
            self._do_without(sink, error_line(error))
        else:
            await self._member.confirm(self._source)
            self._is_fenced[id(sink)] = True

    def _do_without(self, sink: DatabaseSink, why: str) -> None:
        self._is_fenced[id(sink)] = False
        self.written.pop(self._sinks.names[id(sink)], None)
        LOG.warning(
            "%s cannot fence a DatabaseSink (%s), so a worker that freezes within a write may"
            " overwrite newer rows, and a failover may lose some. Let its user read and write this"
            " table: %s",
            *(self._task, why, CREATE),
        )
