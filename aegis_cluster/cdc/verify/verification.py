"""Does the steps of one verification: compare, perhaps repair, and compare again."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.cdc.events import Operation
from aegis_cluster.cdc.feed_follower import LOOK_S
from aegis_cluster.cdc.names import is_table, spelled, table_hint
from aegis_cluster.cdc.selection import CDCConfig
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.cdc.verify import report, spill
from aegis_cluster.cdc.verify.checkpoints import Checkpoint, feed_ends
from aegis_cluster.cdc.verify.feed_rows import FeedRows
from aegis_cluster.cdc.verify.mirror_rows import MirrorRows
from aegis_cluster.cdc.verify.probe import ALTERED, LiveTables, Unreadable, Worker, piece_rows
from aegis_cluster.cdc.verify.report import (
    CHANGED,
    EXTRA,
    MISSING,
    UNSETTLED,
    Difference,
    TableComparison,
    VerifyProgress,
    VerifyReport,
)
from aegis_cluster.cdc.verify.requests import SILENT_S, Resend, Snapshot, Unanswered
from aegis_cluster.cdc.verify.spill import Compared
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from aegis_cluster.cdc.column_filter import Tracker
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.mirror.target import Target
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.cdc.verify.config import VerifyConfig
    from aegis_cluster.cdc.verify.feed_rows import Record
    from aegis_cluster.cdc.verify.probe import LiveTable
    from aegis_cluster.cdc.verify.requests import ConnectorLink
    from aegis_cluster.cdc.verify.spill import Suspect
    from aegis_cluster.engine import StreamingEngine

POLL_RECORDS: Final = 2_000
MIRROR_LOOK_S: Final = 0.1
REQUEST_BYTES: Final = 1 << 19
_CUT: Final = (
    "Retention has removed the feed's oldest records, so it cannot be known whether it had these"
    " rows. `aegis cdc snapshot` puts all rows into it again."
)
_UNSEEN: Final = "The feed has transactions that readers of the table may not see yet."
_GONE: Final = "It was dropped or cannot be captured, and the feed has not emptied it."
_CASCADES: Final = "Its rows keep changing without the log, as by foreign keys that cascade."
_FILTERED: Final = "Its settings leave out changes, so the feed is no copy of it."


class Verification:
    """Compares a feed and some mirrors with the tables, once."""

    def __init__(
        self,
        engine: StreamingEngine,
        source: Source,
        tracker: Tracker,
        link: ConnectorLink,
        config: VerifyConfig,
        on_progress: Callable[[VerifyProgress], object],
    ) -> None:
        self._engine, self._feed, self._tracker = engine, source.name, tracker
        self._link, self._config, self._on_progress = link, config, on_progress
        self._live = LiveTables(source, config.rows_per_second)
        self._worker = Worker(source.name, spill.explained)
        self._feed_rows: FeedRows
        self._mirrors: list[MirrorRows] = []
        self._next: list[int] = []
        """The next offset to replay, by partition."""
        self._unanswered: str | None = None
        """Why a checkpoint is missing. No difference is certain then."""

    async def run(self, names: Sequence[str] | None, targets: Sequence[Target]) -> VerifyReport:
        """Compare the tables with these names or patterns; None: all."""
        async with contextlib.AsyncExitStack() as opened:
            opened.push_async_callback(self._worker.close)
            await opened.enter_async_context(self._live)
            offsets = await self._engine.offsets(self._feed)
            self._next = [offsets[partition].log_start for partition in sorted(offsets)]
            start = await self._checkpoint()  # the connector captures new tables before this
            there = await self._live.tables()
            chosen = _chosen([t for t in there if t.source.full_name not in start.copies], names)
            plans = [self._planned(number, table) for number, table in enumerate(chosen)]
            tables = [table for table in plans if table.kinds]
            await self._worker.run(self._open, tables, targets)
            await self._replay(start.offsets)
            gone = self._left_behind({*start.copies, *(t.source.full_name for t in there)}, names)
            results = await self._compare(tables, start)
            if self._config.repair:
                await self._repair(tables, results)
        listed = [*itertools.chain(*results.values()), *gone]
        listed += [
            TableComparison(table.live.source.full_name, verdict=report.SKIPPED, reason=_FILTERED)
            for table in plans
            if not table.kinds
        ]
        listed.sort(key=lambda result: result.table)
        return VerifyReport(self._feed, listed, [*start.warnings])

    def _left_behind(self, known: set[str], names: Sequence[str] | None) -> list[TableComparison]:
        """Return a result for each table that is gone, although the feed has not emptied it."""
        gone = {
            source.full_name
            for source in self._feed_rows.others
            if self._live.wants(source) and is_table(source, names or "*")
        }
        return [TableComparison(name, reason=_GONE) for name in gone - known]

    def _planned(self, number: int, table: LiveTable) -> Compared:
        source = table.source
        settings = self._tracker.settings.of(source) or CDCConfig()
        wanted = {spelled(source, name) for name in settings.columns or table.columns}
        columns = tuple(name for name in table.columns if spelled(source, name) in wanted)
        return Compared(number, table, columns, _kinds(settings, has_key=bool(table.key)))

    def _open(self, tables: Sequence[Compared], targets: Sequence[Target]) -> None:
        file = self._worker.opened.enter_context(contextlib.closing(spill.open_spill()))
        cut = [partition for partition, offset in enumerate(self._next) if offset]
        self._feed_rows = FeedRows(file, tables, cut)
        for number, target in enumerate(targets):
            twin = self._worker.opened.enter_context(contextlib.closing(target.twin()))
            twin.open()
            self._mirrors.append(MirrorRows(file, number, twin, self._feed))

    async def _checkpoint(self) -> Checkpoint:
        """Return a checkpoint, or else the feed's end."""
        if self._unanswered is None:
            self._on_progress(VerifyProgress("waiting for the connector"))
            try:
                return await self._link.checkpoint()
            except Unanswered as error:
                self._unanswered = str(error)
        return Checkpoint(await feed_ends(self._engine, self._feed))

    # ---- comparing

    async def _compare(
        self, tables: Sequence[Compared], start: Checkpoint
    ) -> dict[int, list[TableComparison]]:
        """Return the results of each table by its number, that of the feed first."""
        results, again = await self._round(tables, start, is_last=False)
        if again and self._unanswered is None:
            results |= (await self._round(again, await self._checkpoint(), is_last=True))[0]
        return results

    async def _round(
        self, tables: Sequence[Compared], start: Checkpoint, *, is_last: bool
    ) -> tuple[dict[int, list[TableComparison]], list[Compared]]:
        """Read tables between two checkpoints. Also returns those that need another round."""
        run, feed_rows = self._worker.run, self._feed_rows
        for mirror in self._mirrors:
            mirror.tables.clear()
        await self._replay(start.offsets)
        results, unsure = {}, {}
        for table in tables:
            given = start.given
            if not self._unanswered and not await self._live.sees(
                table.live, given, insist=is_last
            ):
                unsure[table.number] = _UNSEEN
            results[table.number] = await self._read(table, start)
        end = await self._checkpoint()
        await run(lambda: feed_rows.watch(is_on=True))
        await self._replay(end.offsets)
        await run(lambda: feed_rows.watch(is_on=False))
        now = {table.name: table[:3] for table in await self._live.tables()}
        again = []
        for table in tables:
            doubt = self._unanswered
            if now.get(table.live.name) != table.live[:3]:
                doubt = ALTERED
            name = table.live.source.full_name
            if start.passes.get(name) != end.passes.get(name):
                unsure[table.number] = _CASCADES
            if await run(
                self._judge, table, results[table.number], doubt, unsure.get(table.number)
            ):
                again.append(table)
        return results, again

    async def _replay(self, ends: Sequence[int]) -> None:
        """Replay the feed up to these offsets."""
        total = sum(max(0, end - offset) for end, offset in zip(ends, self._next, strict=True))
        if not total:
            return
        done = 0
        async with self._engine.subscribe(
            self._feed, SubscribeConfig(start=Offset.EARLIEST)
        ) as subscriber:
            for partition, offset in enumerate(self._next):
                await subscriber.seek(partition, Offset.at(offset))
            while done < total:
                records: list[Any] = []
                for message in await subscriber.poll(POLL_RECORDS, timeout=LOOK_S):
                    partition = message.partition
                    if message.offset < ends[partition]:
                        done += message.offset + 1 - self._next[partition]
                        self._next[partition] = message.offset + 1
                        if message.payload is not None:
                            records.append((partition, message.key, message.payload))
                await self._worker.run(self._feed_rows.apply, records)
                for mirror in self._mirrors:
                    if mirror.tables:
                        await self._worker.run(mirror.apply, records)
                self._on_progress(VerifyProgress("reading the feed", done, total))

    async def _read(self, table: Compared, start: Checkpoint) -> list[TableComparison]:
        """Read a table and its mirrors. A result has a reason if its rows were not compared."""
        run, name = self._worker.run, table.live.source.full_name
        results = [TableComparison(name)]
        copies: list[FeedRows | MirrorRows] = [self._feed_rows]
        for mirror in self._mirrors:
            result = await self._await_mirror(mirror, table, start)
            if result is not None:
                results.append(result)
                copies += [mirror] if result.reason is None else []
        done = 0
        try:
            for copy in copies:
                await run(copy.begin, table)
            async for piece in self._live.pieces(table.live):
                await run(self._add, table, piece, copies)
                done += len(piece)
                self._on_progress(VerifyProgress(f"reading {name}", done, table.live.estimate))
        except Unreadable as error:
            return [replace(result, reason=str(error)) for result in results]
        for copy in copies:
            if isinstance(copy, MirrorRows):
                await self._read_mirror(copy, table, done)
            await run(copy.end, table)
        return [replace(result, rows=done) for result in results]

    def _add(
        self, table: Compared, piece: Sequence[Change], copies: Sequence[FeedRows | MirrorRows]
    ) -> None:
        records: list[Record] = []
        for change in self._tracker.tracked(SourceBatch(piece)).changes:
            if change.failure is not None:
                raise Unreadable(f"A row cannot be read: {change.failure}")
            key, envelope = change.record_key, change.record_value(self._feed, 0)
            records.append((0, (key and key.decode()) or None, msgspec.json.decode(envelope)))
        for copy in copies:
            copy.add(table, records)

    async def _read_mirror(self, mirror: MirrorRows, table: Compared, total: int) -> None:
        rate, done = self._config.rows_per_second, 0
        step = f"reading {table.live.source.full_name} in {mirror.name}"
        async for piece in self._worker.paced(mirror.read(table, piece_rows(rate)), rate):
            done += len(piece)
            self._on_progress(VerifyProgress(step, done, total))

    async def _await_mirror(
        self, mirror: MirrorRows, table: Compared, start: Checkpoint
    ) -> TableComparison | None:
        """Wait until a mirror has passed a checkpoint. Returns None if it does not copy the
        table."""

        def look() -> dict[int, int] | None:
            with mirror.target.reading():
                return mirror.offsets(table)

        result = TableComparison(table.live.source.full_name, mirror.name)
        until = time.monotonic() + self._config.wait_s
        while (offsets := await self._worker.run(look)) is not None:
            ends = enumerate(start.offsets)
            behind = sum(max(0, end - offsets.get(partition, 0)) for partition, end in ends)
            if not behind:
                return result
            if behind != mirror.behind:
                mirror.behind, mirror.moved_at = behind, time.monotonic()
            if time.monotonic() > min(until, mirror.moved_at + SILENT_S):
                result.reason = f"The mirror does not run, or is slow: it lacks {behind:,} records."
                return result
            self._on_progress(VerifyProgress(f"waiting for {mirror.name}"))
            await asyncio.sleep(MIRROR_LOOK_S)
        return None

    def _judge(
        self, table: Compared, results: list[TableComparison], doubt: str | None, unsure: str | None
    ) -> bool:
        """Complete the results of a table. Returns whether another round would know more.

        doubt: why nothing is known. unsure: why rows that differ may be right.
        """
        needs_more = self._feed_rows.has_suspects(table, touched=True)
        for result in results:
            copy = self._copy_of(result)
            if isinstance(copy, MirrorRows) and table.number in copy.emptied:
                result.reason, needs_more = "The table was emptied while it was compared.", True
            if result.reason is not None:
                continue
            counts = Counter[str]()
            for suspect in _unexplained(table, copy.suspects(table)):
                kind = UNSETTLED if doubt or unsure else suspect.kind
                counts[kind] += suspect.rows
                # Certain differences are named, however many rows are unsettled.
                shown = counts.total() - counts[UNSETTLED] if kind != UNSETTLED else counts[kind]
                if shown - suspect.rows < self._config.keys_max:
                    result.differences.append(Difference(kind, suspect.shown, suspect.columns))
            result.differences.sort(key=lambda difference: difference.kind == UNSETTLED)
            del result.differences[self._config.keys_max :]
            result.changed, result.missing = counts[CHANGED], counts[MISSING]
            result.extra, result.unsettled = counts[EXTRA], counts[UNSETTLED]
            result.reason = doubt or ((unsure or _CUT) if result.unsettled else None)
            if result.wrong or result.reason is None:
                result.verdict = report.DIFFERS if result.wrong else report.EQUAL
            needs_more = needs_more or bool(unsure and counts)
        return needs_more and doubt is None

    def _copy_of(self, result: TableComparison) -> FeedRows | MirrorRows:
        mirrors = (mirror for mirror in self._mirrors if mirror.name == result.copy)
        return next(mirrors, self._feed_rows)

    # ---- repairing

    async def _repair(
        self, tables: Sequence[Compared], results: dict[int, list[TableComparison]]
    ) -> None:
        """Mend the copies that differ, and compare these tables again."""
        mended = []
        for table in tables:
            wrong = [result for result in results[table.number] if result.wrong]
            if not wrong:
                continue
            self._on_progress(VerifyProgress(f"repairing {table.live.source.full_name}"))
            try:
                await self._mend(table, [self._copy_of(result) for result in wrong])
                mended.append(table)
            except Unanswered as error:
                for result in wrong:
                    result.reason = f"It was not repaired. {error}"
        if not mended:
            return
        for number, afterwards in (await self._compare(mended, await self._checkpoint())).items():
            by_copy = {result.copy: result for result in afterwards}
            for result in results[number]:
                after = by_copy.get(result.copy, result)
                if not result.wrong and after.wrong:
                    results[number][results[number].index(result)] = after
                elif after.wrong:
                    result.reason = f"After the repair, {after.wrong:,} rows still differ."
                elif result.wrong:
                    is_equal = after.verdict == report.EQUAL
                    result.verdict = report.REPAIRED if is_equal else report.UNKNOWN
                    result.reason = after.reason

    async def _mend(self, table: Compared, copies: Sequence[FeedRows | MirrorRows]) -> None:
        run, whole = self._worker.run, Snapshot(table.live.source.full_name)
        if not table.live.key:  # its snapshot begins with a truncate
            await self._link.ask(whole)
            return
        for copy in copies:
            if isinstance(copy, MirrorRows):
                await self._delete_extra(copy, table)

        def keys(*kinds: str) -> Iterator[dict[str, str | None]]:
            suspects = (_unexplained(table, copy.suspects(table)) for copy in copies)
            return _requests(s for s in itertools.chain(*suspects) if s.kind in kinds)

        # Each request reads the table. So one snapshot is better than several of them.
        is_many = await run(lambda: len([*itertools.islice(keys(CHANGED, MISSING), 2)]) > 1)
        requests = keys(EXTRA) if is_many else keys(CHANGED, MISSING, EXTRA)
        while some := await run(next, requests, None):
            await self._link.ask(Resend(table.live.name, some, self._config.rows_per_second))
        if is_many:
            await self._link.ask(whole)

    async def _delete_extra(self, mirror: MirrorRows, table: Compared) -> None:
        """Delete rows in a mirror. The feed cannot do that, since their keys are known only in the
        target's types."""
        run = self._worker.run
        if EXTRA not in table.kinds or not await run(mirror.has_extra, table):
            return
        await self._replay(await feed_ends(self._engine, self._feed))
        transaction, writer = contextlib.ExitStack(), mirror.target.twin()

        def begin() -> None:
            self._worker.opened.push(transaction)
            transaction.callback(writer.close)
            writer.open()
            transaction.enter_context(writer.transaction(self._feed))

        await run(begin)  # the mirror waits from here on, so the next replay has all that it has
        await self._replay(await feed_ends(self._engine, self._feed))
        await run(mirror.delete_extra, table, writer)
        await run(transaction.close)


def _chosen(tables: Sequence[LiveTable], names: Sequence[str] | None) -> list[LiveTable]:
    """Return the tables with these names or patterns. Raises `ConfigError` if one matches none."""
    for name in names or ():
        if not any(is_table(table.source, [name]) for table in tables):
            hint = table_hint(name, (table.name for table in tables))
            raise ConfigError(f"No captured table is called {name!r}; {hint}", key="tables")
    return [table for table in tables if names is None or is_table(table.source, names)]


def _kinds(settings: CDCConfig, *, has_key: bool) -> frozenset[str]:
    """Return the kinds of differences that a table's settings do not explain."""
    operations = {*(settings.operations or Operation)}
    if settings.where is not None or not settings.snapshot or Operation.INSERT not in operations:
        return frozenset()
    if not has_key and not (settings.include_old_values and Operation.UPDATE in operations):
        return frozenset()
    kinds = {MISSING, UNSETTLED}
    if Operation.UPDATE in operations:
        kinds.add(CHANGED)
    if {Operation.DELETE, Operation.TRUNCATE} <= operations:
        kinds.add(EXTRA)
    return frozenset(kinds)


def _unexplained(table: Compared, suspects: Iterable[Suspect]) -> Iterator[Suspect]:
    return (suspect for suspect in suspects if suspect.kind in table.kinds)


def _requests(suspects: Iterable[Suspect]) -> Iterator[dict[str, str | None]]:
    """Yield the keys of suspects, as many at a time as fit into a request."""
    keys: dict[str, str | None] = {}
    size = 0
    for suspect in suspects:
        if suspect.key is not None and suspect.key not in keys:
            keys[suspect.key] = suspect.typed
            size += len(msgspec.json.encode([suspect.key, suspect.typed]))
            if size > REQUEST_BYTES:
                yield keys
                keys, size = {}, 0
    if keys:
        yield keys
