"""Turns the messages of a replication slot into changes, in the order of commits.

The position of a change is the LSN of its transaction's commit, and its place in the transaction. A
transaction that is *streamed* before its commit is written to a file, which is read once it commits
and deleted if it rolls back. So a large transaction takes disk space and no memory.

A run collects changes of one kind to one table, to encode them together.
"""

from __future__ import annotations

import struct
import tempfile
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import IO, TYPE_CHECKING, ClassVar, Final, NoReturn

import msgspec

from aegis_cluster.cdc.postgres import pgoutput
from aegis_cluster.cdc.postgres.rows import TableRows, TransactionFields
from aegis_cluster.cdc.postgres.runs import ChangeRun
from aegis_cluster.cdc.values import UNCHANGED
from aegis_cluster.errors import AegisError, PeerViolation

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import EncodedChange
    from aegis_cluster.cdc.postgres.pgoutput import Relation, Values
    from aegis_cluster.cdc.postgres.snapshot import Window

PREFIX: Final = "aegis"
"""The prefix of the connector's own messages in the server's log."""
REMEMBERED: Final = 100_000
"""The number of transactions that are remembered, to compare them with those that a snapshot
sees."""
PAUSE_BYTES: Final = 16_384
"""After so many bytes, `take_from` returns at the end of a transaction, to save progress."""
_BEGIN, _COMMIT = b"BC"
_DECODING_ERRORS: Final = (ArithmeticError, LookupError, TypeError, ValueError, struct.error)
_SPOOL_HEADER: Final = struct.Struct(">II")


class PutBack(Exception):
    """The server was restored from an older copy, so its log does not match the change feed."""


class _Begin(msgspec.Struct, gc=False):
    """A transaction that is being returned.

    lsn, time_ms: those of its commit.
    """

    lsn: int
    time_ms: int
    xid: int


class _Spool:
    """Stores the messages of a streamed transaction in a file, with their subtransactions."""

    def __init__(self) -> None:
        self._file: IO[bytes] = tempfile.TemporaryFile(prefix="aegis-cdc-")  # noqa: SIM115 - kept
        self.undone: set[int] = set()

    def add(self, subxid: int, message: bytes) -> None:
        self._file.write(_SPOOL_HEADER.pack(subxid, len(message)) + message)

    def messages(self) -> Iterator[bytes]:
        """Yield the messages of subtransactions that did not roll back. Then the file is
        deleted."""
        with self._file as file:
            file.seek(0)
            while head := file.read(_SPOOL_HEADER.size):
                subxid, size = _SPOOL_HEADER.unpack(head)
                message = file.read(size)
                if subxid not in self.undone:
                    yield message

    def close(self) -> None:
        self._file.close()


def _raise_malformed(error: Exception) -> NoReturn:
    if isinstance(error, AegisError):
        raise error
    raise PeerViolation(
        f"PostgreSQL sent a message that does not fit its kind or table: {error!r:.200}."
    ) from error


class ChangeStream:
    """Takes messages and appends changes to `out`, which are complete after `write`.

    describe: returns the writer of a table's rows.
    reached: the content and the LSN of the connector's last message in the server's log, once its
        transaction has ended.
    window: notes the changes of a table while a snapshot reads it.
    """

    def __init__(self, describe: Callable[[Relation], TableRows]) -> None:
        self.out: list[EncodedChange] = []
        self.window: Window | None = None
        self.reached: tuple[bytes, int] | None = None
        self.end_lsn = 0
        """The LSN after the last complete transaction."""
        self.changed_tables: set[int] = set()
        """Tables whose changes were returned."""
        self.partial: set[int] = set()
        """Tables in which a row got another key and was not sent completely."""
        self.unwanted: set[int] = set()
        """Tables whose changes are skipped, but counted, so that positions stay the same."""
        self.delivered_xids: OrderedDict[int, None] = OrderedDict()
        """The ids of the last transactions whose changes were returned."""
        self.awaited = 0
        """The LSN of the feed's last commit, if the slot has not confirmed it; 0: there is none.
        The server sends this commit again before any later one, unless it was restored from an
        older copy."""
        self._rows_of = describe
        self._tables: dict[int, TableRows] = {}
        self._begin: _Begin | None = None
        self._tx_fields = TransactionFields(0, 0, None)
        self._sequence = self._bytes_since_pause = 0
        self._runs: dict[object, ChangeRun] = {}
        """The unwritten changes, by the head of their messages, or by their table if they have
        two rows."""
        self._message: bytes | None = None
        self._open: dict[int, _Spool] = {}
        self._block_xid: int | None = None
        self.has_stopped_early = False
        """Whether `take_from` may have left messages."""
        self.is_replaying = False
        """Whether a streamed transaction is being read from its file. Call `replay` before the next
        `take_from`."""
        self._replay: Iterator[bytes] = iter(())
        self._replay_end = 0

    @property
    def is_between_transactions(self) -> bool:
        """Whether no transaction is partly returned."""
        return self._begin is None

    @property
    def commit_lsn(self) -> int | None:
        """The LSN of the commit of the transaction that is being returned; None: there is none."""
        return None if self._begin is None else self._begin.lsn

    @property
    def commit_ms(self) -> int | None:
        """The commit time in ms of the transaction that is being returned; None: there is none."""
        return None if self._begin is None else self._begin.time_ms

    def close(self) -> None:
        """Delete all files."""
        for spool in self._open.values():
            spool.close()
        self._open.clear()
        self._replay = iter(())  # this was the only reference to the generator, which has a file

    def take_from(self, messages: Iterable[bytes], rows_max: int, bytes_max: int) -> int:
        """Process messages until `out` has more than `rows_max` changes, or the caller has to act.
        Returns their size. Raises `PeerViolation`."""
        out = self.out
        runs = self._runs
        size = 0
        head = slice(pgoutput.ROW_HEAD)
        self.has_stopped_early = True
        try:
            for data in messages:
                size += len(data)
                if self._block_xid is not None and data[:1] != b"E":
                    self._open[self._block_xid].add(*pgoutput.unstreamed(data))
                elif (kind := data[0]) == _BEGIN:
                    self._start(*pgoutput.BEGIN(data, 1))
                elif kind == _COMMIT:
                    self._commit(*pgoutput.COMMIT(data, 1))
                    if self.reached is not None or self._bytes_since_pause + size >= PAUSE_BYTES:
                        self._bytes_since_pause = 0
                        return size
                elif self._begin and (run := runs.get(data[head]) or self._new_run(data[head])):
                    tx_fields = self._tx_fields
                    row = pgoutput.values_at(data, 6)[0]
                    out.append(run.add((tx_fields.lsn, self._sequence), tx_fields, row))
                    self._sequence += 1
                elif (fields := pgoutput.decode(data)) is not None:
                    self._handlers[data[:1]](self, *fields)
                    if self.is_replaying:
                        break
                if size >= bytes_max or len(out) > rows_max:
                    break
            else:
                self.has_stopped_early = False
        except _DECODING_ERRORS as error:
            _raise_malformed(error)
        self._bytes_since_pause += size
        return size

    def replay(self, rows_max: int, bytes_max: int) -> int:
        """Process the next messages of a committed streamed transaction, or its end."""
        size = self.take_from(self._replay, rows_max, bytes_max)
        if not size:
            self.is_replaying = False
            self._commit(self._replay_end)
        return size

    def _new_run(self, head: bytes) -> ChangeRun | None:
        if (row := pgoutput.single_row(head)) is None:
            return None
        op, oid, width = row
        return self._run(head, op, oid, width, key_only=head[5:6] == b"K")

    def _run(
        self, name: object, op: str, oid: int, width: int, *, key_only: bool
    ) -> ChangeRun | None:
        """Return the run for a table's changes; None if each change of the table has to be looked
        at."""
        table, _ = self._table(oid)
        is_watched = self.window is not None and self.window.oid == oid
        if is_watched or oid in self.unwanted or not 0 < width == len(table.names):
            return None
        if name not in self._runs:
            self.changed_tables.add(oid)
            self._runs[name] = ChangeRun(table, op, key_only=key_only)
        return self._runs[name]

    def write(self) -> None:
        """Complete the changes in `out`. Call this before `window` or `unwanted` change. Raises
        `PeerViolation`."""
        try:
            while self._runs:
                self._runs.popitem()[1].write()
        except _DECODING_ERRORS as error:
            _raise_malformed(error)

    # ---- transactions

    def passes(self, lsn: int) -> None:
        """Note that no commit before this LSN will follow. Raises `PutBack`."""
        if self.awaited and lsn > self.awaited:
            raise PutBack

    def _start(self, lsn: int, time_us: int, xid: int) -> None:
        """Begin to return a transaction.

        lsn, time_us: those of its commit.
        """
        if lsn == self.awaited:
            self.awaited = 0
        elif self.awaited:
            self.passes(lsn)
        self._sequence = 0
        self._message = None
        self._begin = begin = _Begin(lsn, pgoutput.EPOCH_MS + time_us // 1000, xid)
        self._tx_fields = TransactionFields(lsn, begin.time_ms, str(xid))

    def _commit(self, end_lsn: int) -> None:
        begin = self._begin
        self._begin = None
        self.end_lsn = end_lsn
        if begin is None:
            return
        if self.out and self.out[-1].position[0] == begin.lsn:
            self.out[-1].as_last()
        self.delivered_xids[begin.xid] = None
        if len(self.delivered_xids) > REMEMBERED:
            self.delivered_xids.popitem(last=False)
        if self._message is not None:
            self.reached = (self._message, begin.lsn)
            self._message = None

    def _describe(self, relation: Relation) -> None:
        self.write()
        self._tables[relation.oid] = self._rows_of(relation)

    def _note_message(self, prefix: str, content: bytes) -> None:
        if prefix == PREFIX:
            self._message = content

    def _start_block(self, xid: int) -> None:
        self._block_xid = xid
        if xid not in self._open:
            self._open[xid] = _Spool()

    def _end_block(self) -> None:
        self._block_xid = None

    def _commit_streamed(self, xid: int, lsn: int, end_lsn: int, time_us: int) -> None:
        self._start(lsn, time_us, xid)
        self._replay = self._spooled(xid)
        self._replay_end = end_lsn
        self.is_replaying = True

    def _spooled(self, xid: int) -> Iterator[bytes]:
        spool = self._open.pop(xid, None)
        if spool is None:
            raise PeerViolation("PostgreSQL committed a streamed transaction that it did not send.")
        return spool.messages()

    def _abort(self, xid: int, subxid: int) -> None:
        """Forget a streamed transaction that rolled back, or only its subtransaction."""
        if subxid != xid:
            if xid in self._open:
                self._open[xid].undone.add(subxid)
        elif (spool := self._open.pop(xid, None)) is not None:
            spool.close()

    # ---- changes

    def _table(self, oid: int) -> tuple[TableRows, _Begin]:
        table = self._tables.get(oid)
        begin = self._begin
        if table is None or begin is None:
            raise PeerViolation("PostgreSQL sent a change of a table that it has not described.")
        return table, begin

    def _add(
        self,
        op: str,
        oid: int,
        before: Values | None,
        after: Values | None,
        key_only: bool = False,
    ) -> None:
        table, begin = self._table(oid)
        self.changed_tables.add(oid)
        position = begin.lsn, self._sequence
        # Skipped changes count too, so that positions never depend on the settings.
        self._sequence += 1
        if oid in self.unwanted:
            return
        change = table.change(op, position, self._tx_fields, before, after, key_only=key_only)
        window = self.window
        if window is not None and window.oid == oid:
            is_whole = after is None or UNCHANGED not in after
            if not window.passes(change.record_key, begin.xid, is_whole=is_whole):
                return
        self.out.append(change)

    def _change(
        self,
        op: str,
        oid: int,
        old: Values | None,
        new: Values | None,
        key_only: bool,
    ) -> None:
        """Add a changed row. An update becomes a delete and an insert if the key has changed."""
        if old is None or new is None:
            self._add(op, oid, old, new, key_only)
            return
        for index, value in enumerate(new):
            if value is UNCHANGED and old[index] is not None:
                new[index] = old[index]
        table, begin = self._table(oid)
        if not table.has_same_key(old, new):
            if UNCHANGED in new:
                self.partial.add(oid)
            self._add("d", oid, old, None, key_only)
            self._add("c", oid, None, new)
            return
        is_pair = not key_only and len(old) == len(new)
        if is_pair and (run := self._run(oid, op, oid, len(new), key_only=False)):
            self.out.append(run.add((begin.lsn, self._sequence), self._tx_fields, old + new))
            self._sequence += 1
        else:
            self._add("u", oid, None if key_only else old, new)
        self._sequence += 1  # counts as two, since the key may differ at the next start

    def _truncate(self, *oids: int) -> None:
        for oid in oids:
            table, begin = self._table(oid)
            change = table.truncate((begin.lsn, self._sequence), self._tx_fields)
            self._sequence += 1
            window = self.window if self.window is not None and self.window.oid == oid else None
            is_kept = oid not in self.unwanted
            if is_kept and (window is None or window.is_truncated(begin.xid)):
                self.out.append(change)

    _handlers: ClassVar[dict[bytes, Callable[..., None]]] = {
        b"I": _change, b"U": _change, b"D": _change, b"T": _truncate,
        b"R": _describe, b"M": _note_message, b"S": _start_block, b"E": _end_block,
        b"c": _commit_streamed, b"A": _abort,
    }  # fmt: skip
    """The method for each kind of message, which gets the message's fields."""
