"""The results of checking a database before it is captured, and while it is.

A start, `aegis cdc check`, `aegis plan` and `aegis doctor` all get them from the sources.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

from aegis_cluster.errors import SourceError
from aegis_cluster.schemas.catalog import NOT_CHOSEN

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog

Area: TypeAlias = Literal["server", "rights", "tables", "mirrors", "creates", "writes"]
Level: TypeAlias = Literal["ok", "note", "warning", "problem"]


class CaptureCheck(NamedTuple):
    """The result of one check.

    area: `creates` says what a start would create, and `writes` how the application is affected.
    level: a problem keeps the connector from starting, or makes the application's statements fail.
    code: for scripts.
    do: the statement or setting that fixes it, as far as this server allows one.
    """

    area: Area
    level: Level
    code: str
    what: str
    do: str = ""

    @property
    def text(self) -> str:
        return f"{self.what} {self.do}".rstrip()


def precondition(area: Area, code: str, what: str, do: str, *, holds: bool) -> CaptureCheck:
    return CaptureCheck(area, "ok" if holds else "problem", code, what, "" if holds else do)


def require(checks: Iterable[CaptureCheck]) -> None:
    """Raise `SourceError` with all problems, if there are any."""
    if problems := [check.text for check in checks if check.level == "problem"]:
        raise SourceError(" ".join(problems))


def captured_tables(catalog: Catalog) -> Iterator[CaptureCheck]:
    names = [t.full_name for t in catalog.tables if not t.obstacle and not t.is_partitioned]
    others = sum(table.obstacle == NOT_CHOSEN for table in catalog.tables)
    shown = ", ".join(names[:20]) + f" and {len(names) - 20} more" * (len(names) > 20)
    what = f"These are captured: {shown or 'none'}."
    yield CaptureCheck("tables", "ok", "captured", what + f" Not chosen: {others}." * bool(others))
