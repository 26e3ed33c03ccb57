"""Reads tables, feed and mirrors between two checkpoints, and compares their rows.

At a checkpoint, the change feed has all that the database had committed. Its `given` names those
transactions, and its `passes` say when tables with unlogged changes were last rescanned.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.cdc.feed_follower import POLL_TIMEOUT_S
from aegis_cluster.cdc.hidden_columns import StoredColumns, load_columns
from aegis_cluster.cdc.source import SourceBatch
from aegis_cluster.cdc.verify import spill
from aegis_cluster.cdc.verify.checkpoints import VerifyCheckpoint, feed_ends
from aegis_cluster.cdc.verify.feed_rows import FeedRows
from aegis_cluster.cdc.verify.mirror_rows import MirrorRows
from aegis_cluster.cdc.verify.probe import (
    ALTERED,
    InspectorThread,
    SourceTables,
    Unreadable,
    chunk_rows,
)
from aegis_cluster.cdc.verify.report import (
    DIFFERS,
    EQUAL,
    REPAIRED,
    UNKNOWN,
    TableComparison,
    VerifyProgress,
)
from aegis_cluster.cdc.verify.requests import SILENT_S, Unanswered
from aegis_cluster.cdc.verify.verdicts import judge, unexplained
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.host import system
from aegis_cluster.schemas.feed_catalog import CatalogReader

if TYPE_CHECKING:
    from aegis_cluster.cdc.column_filter import ColumnFilter
    from aegis_cluster.cdc.envelope import Change
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.cdc.verify.config import VerifyConfig
    from aegis_cluster.cdc.verify.feed_rows import Record
    from aegis_cluster.cdc.verify.requests import ConnectorLink
    from aegis_cluster.cdc.verify.spill import ComparedTable
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog

POLL_RECORDS: Final = 1_000
READ_AHEAD_BYTES: Final = 2 << 20
"""Replaying is slower than fetching, so a subscriber's usual buffer would only fill up."""
MIRROR_LOOK_S: Final = 0.1
_UNSEEN: Final = "The feed has transactions that readers of the table may not see yet."
_CASCADES: Final = "Its rows keep changing without the log, as by foreign keys that cascade."


class Comparison:
    """Compares a feed and some mirrors with the tables, as often as it is asked to."""

    def __init__(
        self,
        engine: StreamingEngine,
        source: Source,
        tracker: ColumnFilter,
        link: ConnectorLink,
        config: VerifyConfig,
        on_progress: Callable[[VerifyProgress], object],
    ) -> None:
        self._engine = engine
        self.feed = source.name
        self._tracker = tracker
        self.connector = link
        self.config = config
        self._on_progress = on_progress
        self.live = SourceTables(source, config.rows_per_second)
        self.worker = InspectorThread(source.name, spill.wrap_error)
        """The thread that uses the temporary file and the mirrors."""
        self.feed_rows: FeedRows
        self.mirrors: list[MirrorRows] = []
        self._next: list[int] = []
        """The next offset to replay, by partition."""
        self._unanswered: str | None = None
        """Why a checkpoint is missing. No difference is certain then."""

    async def open(
        self, tables: Sequence[ComparedTable], targets: Sequence[tuple[Target, Sequence[str]]]
    ) -> None:
        """Open the temporary file and the mirrors. Closing `worker` closes them."""
        offsets = await self._engine.offsets(self.feed)
        self._next = [offsets[partition].log_start for partition in sorted(offsets)]

        def open_all() -> None:
            enter = self.worker.opened.enter_context
            file = enter(contextlib.closing(spill.open_spill()))
            truncated = [partition for partition, offset in enumerate(self._next) if offset]
            self.feed_rows = FeedRows(file, tables, truncated)
            for number, (target, copied) in enumerate(targets):
                clone = enter(contextlib.closing(target.clone()))
                clone.open()
                self.mirrors.append(MirrorRows(file, number, clone, self.feed, copied))

        await self.worker.run(open_all)

    async def report(self, progress: VerifyProgress) -> None:
        await call(discard_result, self._on_progress, progress)

    async def feed_ends(self) -> list[int]:
        """Return the end of each partition."""
        return await feed_ends(self._engine, self.feed)

    async def checkpoint(self) -> VerifyCheckpoint:
        """Return a checkpoint, or else the feed's end."""
        if self._unanswered is None:
            await self.report(VerifyProgress("waiting for the connector"))
            try:
                return await self.connector.checkpoint()
            except Unanswered as error:
                self._unanswered = str(error)
        return VerifyCheckpoint(await self.feed_ends())

    async def compare(
        self, tables: Sequence[ComparedTable], start: VerifyCheckpoint
    ) -> dict[int, list[TableComparison]]:
        """Return the results of each table by its number, that of the feed first."""
        results, again = await self._round(tables, start, is_last=False)
        if again and self._unanswered is None:
            results |= (await self._round(again, await self.checkpoint(), is_last=True))[0]
        return results

    async def _round(
        self, tables: Sequence[ComparedTable], start: VerifyCheckpoint, *, is_last: bool
    ) -> tuple[dict[int, list[TableComparison]], list[ComparedTable]]:
        """Read tables between two checkpoints. Also returns those that need another round."""
        run = self.worker.run
        feed_rows = self.feed_rows
        for mirror in self.mirrors:
            mirror.tables.clear()
        await self.replay(start.offsets)
        results = {}
        unsure = {}
        for table in tables:
            # With `insist`, the check of visibility retries and may take a short lock.
            sees = partial(self.live.sees, table.definition, start.given, insist=is_last)
            if not self._unanswered and not await sees():
                unsure[table.number] = _UNSEEN
            results[table.number] = await self._read(table, start)
        end = await self.checkpoint()
        await run(lambda: feed_rows.watch(is_on=True))
        await self.replay(end.offsets)
        await run(lambda: feed_rows.watch(is_on=False))
        now = {table.name: table[:3] for table in await self.live.tables()}
        again = []
        for table in tables:
            doubt = self._unanswered
            if now.get(table.definition.name) != table.definition[:3]:
                doubt = ALTERED
            name = table.definition.source.full_name
            if start.passes.get(name) != end.passes.get(name):
                unsure[table.number] = _CASCADES
            if await run(
                self._judge, table, results[table.number], doubt, unsure.get(table.number)
            ):
                again.append(table)
        return results, again

    async def replay(self, ends: Sequence[int]) -> None:
        """Replay the feed up to these offsets."""
        total = sum(max(0, end - offset) for end, offset in zip(ends, self._next, strict=True))
        if not total:
            return
        done = 0
        async with self._engine.subscribe(
            self.feed, SubscribeConfig(start=Offset.EARLIEST)
        ) as subscriber:
            if (fetcher := subscriber.consumer.buffer.fetcher) is not None:
                fetcher.buffer_bytes_max = READ_AHEAD_BYTES
            for partition, offset in enumerate(self._next):
                await subscriber.seek(partition, Offset.at(offset))
            while done < total:
                records: list[Any] = []
                messages = await subscriber.poll(POLL_RECORDS, timeout=POLL_TIMEOUT_S)
                if not messages:
                    await self.feed_ends()  # unlike a poll, this fails if the cluster stays away
                for message in messages:
                    partition = message.partition
                    if message.offset < ends[partition]:
                        done += message.offset + 1 - self._next[partition]
                        self._next[partition] = message.offset + 1
                        if message.payload is not None:
                            records.append((partition, message.key, message.payload))
                await self.worker.run(self.feed_rows.apply, records)
                for mirror in self.mirrors:
                    if mirror.tables:
                        await self.worker.run(mirror.apply, records)
                await self.report(VerifyProgress("reading the feed", done, total))

    async def _read(self, table: ComparedTable, start: VerifyCheckpoint) -> list[TableComparison]:
        """Read a table and its mirrors. A result has a reason if its rows were not compared."""
        run = self.worker.run
        name = table.definition.source.full_name
        results = [TableComparison(name)]
        copies: list[FeedRows | MirrorRows] = [self.feed_rows]
        for mirror in self.mirrors:
            result = await self._await_mirror(mirror, table, start)
            if result is not None:
                results.append(result)
                if result.reason is None:
                    copies += [mirror]
        done = 0
        try:
            for copy in copies:
                await run(copy.begin, table)
            async for chunk in self.live.chunks(table.definition):
                await run(self._add, table, chunk, copies)
                done += len(chunk)
                await self.report(
                    VerifyProgress(f"reading {name}", done, table.definition.estimate)
                )
        except Unreadable as error:
            return [replace(result, reason=str(error)) for result in results]
        for copy in copies:
            if isinstance(copy, MirrorRows):
                await self._read_mirror(copy, table, done)
            await run(copy.end, table)
        return [replace(result, rows=done) for result in results]

    def _add(
        self, table: ComparedTable, chunk: Sequence[Change], copies: Sequence[FeedRows | MirrorRows]
    ) -> None:
        records: list[Record] = []
        for change in self._tracker.apply(SourceBatch(chunk)).changes:
            if change.failure is not None:
                raise Unreadable(f"A row cannot be read: {change.failure}")
            key = change.record_key
            envelope = change.record_value(self.feed, 0)
            records.append((0, key.decode() if key else None, msgspec.json.decode(envelope)))
        for copy in copies:
            copy.add(table, records)

    async def _read_mirror(self, mirror: MirrorRows, table: ComparedTable, total: int) -> None:
        rate = self.config.rows_per_second
        done = 0
        step = f"reading {table.definition.source.full_name} in {mirror.name}"
        async for chunk in self.worker.paced(mirror.read(table, chunk_rows(rate)), rate):
            done += len(chunk)
            await self.report(VerifyProgress(step, done, total))

    async def _await_mirror(
        self, mirror: MirrorRows, table: ComparedTable, start: VerifyCheckpoint
    ) -> TableComparison | None:
        """Wait until a mirror has passed a checkpoint. Returns None if it does not copy the
        table."""

        def read_offsets() -> dict[int, int] | None:
            with mirror.target.reading():
                return mirror.offsets(table)

        result = TableComparison(table.definition.source.full_name, mirror.name)
        until = system.monotonic() + self.config.wait_s
        while (offsets := await self.worker.run(read_offsets)) is not None:
            ends = enumerate(start.offsets)
            behind = sum(max(0, end - offsets.get(partition, 0)) for partition, end in ends)
            if not behind:
                return result
            if behind != mirror.behind:
                mirror.moved_at = system.monotonic()
                mirror.behind = behind
            if system.monotonic() > min(until, mirror.moved_at + SILENT_S):
                result.reason = f"The mirror does not run, or is slow: it lacks {behind:,} records."
                return result
            await self.report(VerifyProgress(f"waiting for {mirror.name}"))
            await asyncio.sleep(MIRROR_LOOK_S)
        return None

    def _judge(
        self,
        table: ComparedTable,
        results: list[TableComparison],
        doubt: str | None,
        unsure: str | None,
    ) -> bool:
        """Complete the results of a table; see `judge`. Returns whether another round would know
        more."""
        needs_more = self.feed_rows.has_suspects(table, touched=True)
        for result in results:
            copy = self.copy_of(result)
            if isinstance(copy, MirrorRows) and table.number in copy.emptied:
                result.reason = "The table was emptied while it was compared."
                needs_more = True
            if result.reason is None:
                suspects = unexplained(table, copy.suspects(table))
                judge(result, suspects, self.config.keys_max, doubt, unsure)
                needs_more = needs_more or bool(unsure and result.unsettled)
        return needs_more and doubt is None

    async def stored_columns(self) -> StoredColumns:
        info = await self._engine.cluster.topic(self.feed, self._engine.deadline(None))
        return await load_columns(self._engine, info)

    async def catalog(self) -> Catalog | None:
        reader = CatalogReader(self._engine.cluster, self.feed)
        found = await reader.read(self._engine.deadline(None))
        return None if found is None else found.catalog

    async def find_leftovers(
        self, tables: Sequence[ComparedTable], results: Mapping[int, list[TableComparison]]
    ) -> None:
        """Change the results of mirrors that have values in columns which the feed has lost. A
        repair removes these first."""
        for table in tables:
            for result in results[table.number]:
                copy = self.copy_of(result)
                if not isinstance(copy, MirrorRows) or result.verdict == UNKNOWN:
                    continue
                former = self.feed_rows.columns[table.number]
                columns = await self.worker.run(copy.leftovers, table, former)
                if columns and self.config.repair:
                    await self.worker.run(copy.remove_leftovers, table, former)
                    columns = await self.worker.run(copy.leftovers, table, former)
                    result.verdict = REPAIRED if result.verdict == EQUAL else result.verdict
                if columns:
                    result.verdict = DIFFERS
                    result.reason = (
                        f"It has values in {', '.join(columns)}, which the feed no longer has. Drop"
                        " that there, or give the mirror keep_columns."
                    )

    def copy_of(self, result: TableComparison) -> FeedRows | MirrorRows:
        """Return the rows of the copy that a result is about."""
        mirrors = (mirror for mirror in self.mirrors if mirror.name == result.copy)
        return next(mirrors, self.feed_rows)
