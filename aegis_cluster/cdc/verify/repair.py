"""Repairs the copies that differ, and shows by another comparison that this has worked.

The connector sends the differing rows (suspects) again, or takes a new snapshot.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.cdc.verify import report
from aegis_cluster.cdc.verify.mirror_rows import MirrorRows
from aegis_cluster.cdc.verify.report import (
    CHANGED,
    EXTRA,
    MISSING,
    TableComparison,
    VerifyProgress,
)
from aegis_cluster.cdc.verify.requests import Resend, Snapshot, Unanswered
from aegis_cluster.cdc.verify.verdicts import unexplained

if TYPE_CHECKING:
    from aegis_cluster.cdc.verify.comparison import Comparison
    from aegis_cluster.cdc.verify.feed_rows import FeedRows
    from aegis_cluster.cdc.verify.spill import ComparedTable, DifferingRow

REQUEST_BYTES: Final = 1 << 19


async def repair(
    comparison: Comparison,
    tables: Sequence[ComparedTable],
    results: dict[int, list[TableComparison]],
) -> None:
    """Mend the copies that differ, and compare these tables again."""
    mended = []
    for table in tables:
        wrong = [result for result in results[table.number] if result.wrong]
        if not wrong:
            continue
        await comparison.report(VerifyProgress(f"repairing {table.definition.source.full_name}"))
        try:
            await _repair_table(comparison, table, [comparison.copy_of(result) for result in wrong])
            mended.append(table)
        except Unanswered as error:
            for result in wrong:
                result.reason = f"It was not repaired. {error}"
    if not mended:
        return
    for number, afterwards in (
        await comparison.compare(mended, await comparison.checkpoint())
    ).items():
        by_copy = {result.copy: result for result in afterwards}
        for result in results[number]:
            after = by_copy.get(result.copy, result)
            if not result.wrong and after.wrong:
                results[number][results[number].index(result)] = after
            elif after.wrong:
                result.reason = f"Rows that still differ after the repair: {after.wrong:,}."
            elif result.wrong:
                is_equal = after.verdict == report.EQUAL
                result.verdict = report.REPAIRED if is_equal else report.UNKNOWN
                result.reason = after.reason


async def _repair_table(
    comparison: Comparison, table: ComparedTable, copies: Sequence[FeedRows | MirrorRows]
) -> None:
    run = comparison.worker.run
    whole = Snapshot(table.definition.source.full_name)
    config = comparison.config
    if not table.definition.key:  # its snapshot begins with a truncate
        await comparison.connector.request(whole)
        return
    for copy in copies:
        if isinstance(copy, MirrorRows):
            await _delete_extra(comparison, copy, table)

    def keys(*kinds: str) -> Iterator[dict[str, str | None]]:
        # Leave out the differences that the table's filters explain.
        return _requests(
            suspect
            for kind, copy in itertools.product(kinds, copies)
            for suspect in unexplained(table, copy.suspects(table))
            if suspect.kind == kind
        )

    # Each request reads the table. So one snapshot is better than several of them.
    is_many = await run(lambda: len([*itertools.islice(keys(CHANGED, MISSING), 2)]) > 1)
    # Extra rows go first, since they may have unique values that others need.
    requests = keys(EXTRA) if is_many else keys(EXTRA, CHANGED, MISSING)
    while some := await run(next, requests, None):
        await comparison.connector.request(
            Resend(table.definition.name, some, config.rows_per_second, config.wait_s)
        )
    if is_many:
        await comparison.connector.request(whole)


async def _delete_extra(comparison: Comparison, mirror: MirrorRows, table: ComparedTable) -> None:
    """Delete rows in a mirror. The feed cannot do that, since their keys are known only in the
    target's types."""
    run = comparison.worker.run
    if EXTRA not in table.kinds or not await run(mirror.has_extra, table):
        return
    await comparison.replay(await comparison.feed_ends())
    transaction = contextlib.ExitStack()
    writer = mirror.target.clone()

    def begin() -> None:
        comparison.worker.opened.push(transaction)
        transaction.callback(writer.close)
        writer.open()
        transaction.enter_context(writer.transaction(comparison.feed))

    await run(begin)  # the mirror waits from here on, so the next replay has all that it has
    await comparison.replay(await comparison.feed_ends())
    await run(mirror.delete_extra, table, writer)
    await run(transaction.close)


def _requests(suspects: Iterable[DifferingRow]) -> Iterator[dict[str, str | None]]:
    """Yield the keys of suspects, as many at a time as fit into a request."""
    keys: dict[str, str | None] = {}
    size = 0
    for suspect in suspects:
        if suspect.key is not None and suspect.key not in keys:
            keys[suspect.key] = suspect.tagged_key
            size += len(msgspec.json.encode([suspect.key, suspect.tagged_key]))
            if size > REQUEST_BYTES:
                yield keys
                keys = {}
                size = 0
    if keys:
        yield keys
