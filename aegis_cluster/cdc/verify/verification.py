"""Does the steps of one verification: choose the tables, compare them, and perhaps repair."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.mysql.system_catalog import SEQUENCE
from aegis_cluster.cdc.names import is_table, normalize_case, source_of, table_hint
from aegis_cluster.cdc.selection import CDCConfig
from aegis_cluster.cdc.verify import report
from aegis_cluster.cdc.verify.repair import repair
from aegis_cluster.cdc.verify.report import (
    TableComparison,
    VerifyReport,
)
from aegis_cluster.cdc.verify.spill import ComparedTable
from aegis_cluster.cdc.verify.verdicts import kinds_of
from aegis_cluster.errors import ConfigError
from aegis_cluster.schemas.catalog import IS_VIEW, NOT_CHOSEN, ONLY_SIGNALS

if TYPE_CHECKING:
    from aegis_cluster.cdc.table_settings import TableSettings
    from aegis_cluster.cdc.targets.target import Target
    from aegis_cluster.cdc.verify.comparison import Comparison
    from aegis_cluster.cdc.verify.probe import SourceTable, SourceTables
    from aegis_cluster.schemas.catalog import Catalog

_GONE: Final = "It was dropped or cannot be captured, and the feed has not emptied it."
_FILTERED: Final = "Its settings leave out changes, so the feed is no copy of it."
_HARMLESS: Final = ("", NOT_CHOSEN, IS_VIEW, ONLY_SIGNALS, SEQUENCE)
_NOT_COPIED: Final = "The mirror copies none of these tables."


async def verify(
    comparison: Comparison,
    settings: TableSettings,
    names: Sequence[str] | None,
    targets: Sequence[tuple[Target, Sequence[str]]],
) -> VerifyReport:
    """Verify the tables with these names or patterns; None: all.

    targets: mirrors, each with the names and patterns of the tables that it may copy.
    """
    async with contextlib.aclosing(comparison.worker), comparison.live as live:
        await comparison.feed_ends()  # a missing feed is not a missing connector
        start = await comparison.checkpoint()  # the connector captures new tables before this
        settings.columns = await comparison.stored_columns()
        there = await live.tables()
        captured = [table for table in there if table.source.full_name not in start.copies]
        plans = [
            _planned(number, table, settings)
            for number, table in enumerate(_chosen(captured, names))
        ]
        tables = [table for table in plans if table.kinds]
        await comparison.open(tables, targets)
        await comparison.replay(start.offsets)
        gone = {
            source.full_name
            for source in comparison.feed_rows.others
            if live.wants(source) and is_table(source, names or "*")
        }.difference(start.copies, (table.source.full_name for table in there))
        results = await comparison.compare(tables, start)
        if comparison.config.repair:
            await repair(comparison, tables, results)
        await comparison.find_leftovers(tables, results)
        lacking = _uncaptured(await comparison.catalog(), live, names, start.copies)
    listed = [*itertools.chain(*results.values())]
    listed += [TableComparison(name, reason=_GONE) for name in gone - lacking.keys()]
    listed += [TableComparison(name, reason=reason) for name, reason in lacking.items()]
    listed += [
        TableComparison(table.definition.source.full_name, verdict=report.SKIPPED, reason=_FILTERED)
        for table in plans
        if not table.kinds
    ]
    listed.sort(key=lambda result: result.table)
    unused = {mirror.name for mirror in comparison.mirrors} - {result.copy for result in listed}
    listed += [TableComparison("*", name, report.SKIPPED, reason=_NOT_COPIED) for name in unused]
    return VerifyReport(comparison.feed, listed, [*start.warnings])


def _uncaptured(
    catalog: Catalog | None, live: SourceTables, names: Sequence[str] | None, copies: Sequence[str]
) -> dict[str, str]:
    """Return why the feed lacks tables that its source is to capture, by their names."""
    if catalog is None:
        return {}
    return {
        table.full_name: f"It {table.obstacle}."
        for table in catalog.tables
        if table.obstacle not in _HARMLESS and table.full_name not in copies
        if live.wants(source := source_of(catalog, table)) and is_table(source, names or "*")
    }


def _planned(number: int, table: SourceTable, settings: TableSettings) -> ComparedTable:
    source = table.source
    config = settings.of(source) or CDCConfig()
    wanted = {normalize_case(source, name) for name in config.columns or table.columns}
    wanted -= {normalize_case(source, name) for name in settings.kept_out(source, table.columns)}
    columns = tuple(name for name in table.columns if normalize_case(source, name) in wanted)
    return ComparedTable(number, table, columns, kinds_of(config, has_key=bool(table.key)))


def _chosen(tables: Sequence[SourceTable], names: Sequence[str] | None) -> list[SourceTable]:
    """Return the tables with these names or patterns. Raises `ConfigError` if one matches none."""
    for name in names or ():
        if not any(is_table(table.source, [name]) for table in tables):
            hint = table_hint(name, (table.name for table in tables))
            raise ConfigError(f"No captured table is called {name!r}; {hint}", key="tables")
    return [table for table in tables if names is None or is_table(table.source, names)]
