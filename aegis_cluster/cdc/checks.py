"""The results of checking a database before it is captured, and while it is.

A start, `aegis cdc check`, `aegis plan` and `aegis doctor` all get them from the sources.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias

from aegis_cluster.cdc.table_settings import TableSettings
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import NOT_CHOSEN

if TYPE_CHECKING:
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.cdc.source import Source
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


def check_source(
    source: Source, settings: Mapping[str, CDCConfig]
) -> tuple[list[CaptureCheck], Tables | None]:
    """Check a source and the settings of its tables, and return these too. This blocks."""
    checks: list[CaptureCheck] = []
    reported: list[Tables] = []
    if not hasattr(source, "check"):  # a source of the application's own
        return checks, None
    try:
        for check in source.check(reported.append):
            checks.append(check)  # noqa: PERF402 - those before an error count
        for tables in reported:
            TableSettings(settings).update_tables(tables)
    except ConfigError as error:
        checks.append(CaptureCheck("tables", "problem", "settings", str(error)))
    except (SourceError, SourceUnavailable) as error:
        checks.append(CaptureCheck("server", "problem", "refused", str(error)))
    return checks, reported[-1] if reported else None
