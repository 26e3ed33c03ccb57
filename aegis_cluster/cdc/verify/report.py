"""The results and the progress of a verification."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

CHANGED: Final = "changed"
MISSING: Final = "missing"
EXTRA: Final = "extra"
UNSETTLED: Final = "unsettled"
FEED: Final = "feed"

EQUAL: Final = "equal"
REPAIRED: Final = "repaired"
SKIPPED: Final = "skipped"
UNKNOWN: Final = "unknown"
DIFFERS: Final = "differs"


class VerifyProgress(NamedTuple):
    """The current step of a verification.

    step: a few words for people.
    done: the rows or records that it has read.
    total: their approximate number; None: unknown.
    """

    step: str
    done: int = 0
    total: int | None = None


@dataclass(frozen=True, slots=True)
class Difference:
    """A row that differs.

    kind: `"changed"`, `"missing"` (only the table has it), `"extra"` (only the copy has it), or
        `"unsettled"` (it cannot be known whether the row is wrong).
    key: the row's key, masked as in the feed; all its values if the table has no key.
    columns: those that differ in a changed row.
    """

    kind: str
    key: dict[str, Any]
    columns: tuple[str, ...] = ()


@dataclass(slots=True)
class TableComparison:
    """The result for one table and one copy of it.

    copy: `"feed"`, or a mirror's name.
    verdict: as in `VerifyReport`, or `"skipped"` if the table's settings keep the feed from being a
        copy.
    rows: the number of rows that were read.
    changed, missing, extra, unsettled: the numbers of such rows, before a repair.
    differences: the first of these rows.
    reason: what cannot be known or was not done, and why.
    """

    table: str
    copy: str = FEED
    verdict: str = UNKNOWN
    rows: int = 0
    changed: int = 0
    missing: int = 0
    extra: int = 0
    unsettled: int = 0
    differences: list[Difference] = field(default_factory=list)
    reason: str | None = None

    @property
    def wrong(self) -> int:
        """The number of rows that were changed, missing or extra."""
        return self.changed + self.missing + self.extra


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The result of a verification.

    tables: one for each table and each copy of it.
    warnings: the connector's, such as about changes that it cannot see.
    """

    feed: str
    tables: list[TableComparison]
    warnings: list[str] = field(default_factory=list)

    @property
    def verdict(self) -> str:
        """`"equal"`; `"repaired"`: rows differed, and are equal now; `"differs"`; or `"unknown"`:
        no difference is certain, but something could not be compared."""
        verdicts = {table.verdict for table in self.tables}
        return next((v for v in (DIFFERS, UNKNOWN, REPAIRED, EQUAL) if v in verdicts), UNKNOWN)

    @property
    def is_equal(self) -> bool:
        """Whether all copies are known to equal the tables, perhaps after a repair."""
        return self.verdict in (EQUAL, REPAIRED)

    @property
    def wrong(self) -> int:
        """The number of rows that were changed, missing or extra, in all copies."""
        return sum(table.wrong for table in self.tables)
