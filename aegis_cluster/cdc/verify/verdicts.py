"""Decides which differences count, and what is certain about a table.

A suspect is a row that differs between a table and its change feed, or a copy made from that. It is
`UNSETTLED` if it cannot be known whether the row is wrong.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.events import Operation
from aegis_cluster.cdc.verify import report
from aegis_cluster.cdc.verify.report import (
    CHANGED,
    EXTRA,
    MISSING,
    UNSETTLED,
    Difference,
    TableComparison,
)

if TYPE_CHECKING:
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.cdc.verify.spill import ComparedTable, DifferingRow

_SHORTENED_BY_RETENTION: Final = (
    "Retention has removed the feed's oldest records, so it cannot be known whether it had these"
    " rows. `aegis cdc snapshot` puts all rows into it again."
)


def kinds_of(settings: CDCConfig, *, has_key: bool) -> frozenset[str]:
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


def unexplained(table: ComparedTable, suspects: Iterable[DifferingRow]) -> Iterator[DifferingRow]:
    return (suspect for suspect in suspects if suspect.kind in table.kinds)


def judge(
    result: TableComparison,
    suspects: Iterable[DifferingRow],
    keys_max: int,
    doubt: str | None,
    unsure: str | None,
) -> None:
    """Complete a result.

    doubt: why nothing is known.
    unsure: why rows that differ may be right.
    """
    counts = Counter[str]()
    certain: list[Difference] = []
    unsettled: list[Difference] = []
    for suspect in suspects:
        kind = UNSETTLED if doubt or unsure else suspect.kind
        counts[kind] += suspect.rows
        named = unsettled if kind == UNSETTLED else certain
        if len(named) < keys_max:
            named.append(Difference(kind, suspect.shown, suspect.columns))
    result.differences = [*certain, *unsettled][:keys_max]
    result.changed = counts[CHANGED]
    result.missing = counts[MISSING]
    result.extra = counts[EXTRA]
    result.unsettled = counts[UNSETTLED]
    result.reason = doubt or ((unsure or _SHORTENED_BY_RETENTION) if result.unsettled else None)
    if result.wrong or result.reason is None:
        result.verdict = report.DIFFERS if result.wrong else report.EQUAL
