"""The results of checking a database before it is captured, and while it is.

A start, `aegis cdc check`, `aegis plan` and `aegis doctor` all get them from the sources.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Literal, NamedTuple

from aegis_cluster.cdc.names import captured_in, is_pattern, normalize_case
from aegis_cluster.cdc.selection import CDCConfig, text_on_key
from aegis_cluster.cdc.table_settings import TableSettings
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import NOT_CHOSEN, ONLY_SIGNALS

if TYPE_CHECKING:
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.schemas.catalog import Catalog

type Area = Literal["server", "rights", "tables", "mirrors", "creates", "writes"]
type Level = Literal["ok", "note", "warning", "problem"]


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
    names = [table.full_name for table in captured_in(catalog)]
    others = sum(table.obstacle == NOT_CHOSEN for table in catalog.tables)
    shown = ", ".join(names[:20]) + f" and {len(names) - 20} more" * (len(names) > 20)
    what = f"These are captured: {shown or 'none'}."
    yield CaptureCheck("tables", "ok", "captured", what + f" Not chosen: {others}." * bool(others))


def named_tables(source: Source) -> list[str]:
    """Return the tables that a source has to capture, since `tables` has them by name."""
    if getattr(source, "is_for_views", False):
        return []
    tables = getattr(getattr(source, "definition", None), "tables", None)
    return [name for name in tables or () if not is_pattern(name)]


def require_captured(catalog: Catalog, names: Iterable[str]) -> None:
    """Raise `SourceError` if one of these tables exists, and the feed cannot get its rows."""
    for name in names:
        for table in catalog.named(name)[:1]:
            parts = catalog.parts(table)
            for part in (table, *parts):
                if part.obstacle not in ("", NOT_CHOSEN, ONLY_SIGNALS):
                    raise SourceError(
                        f"`tables` names {name!r}, but {part.full_name} {part.obstacle}. Fix that,"
                        " or remove it from `tables`."
                    )
            if table.is_partitioned and parts and all(part.obstacle for part in parts):
                raise SourceError(
                    f"`tables` names {name!r}, whose rows are in its partitions. Give a pattern for"
                    " these, or descendants=True."
                )


def _masks_of_keys(catalog: Catalog, settings: TableSettings) -> Iterator[CaptureCheck]:
    for source, table in captured_in(catalog).items():
        key = {normalize_case(source, column) for column in table.record_key}
        for column, mask in (settings.of(source) or CDCConfig()).masks.items():
            if isinstance(mask, str) and normalize_case(source, column) in key:
                what = text_on_key(column, table.full_name)
                yield CaptureCheck("tables", "problem", "settings", what)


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
        if reported and reported[-1].catalog is not None:
            checks += _masks_of_keys(reported[-1].catalog, TableSettings(settings))
        is_rejected = any(check.level == "problem" and check.area == "tables" for check in checks)
        if reported and (catalog := reported[-1].catalog) is not None and not is_rejected:
            require_captured(catalog, named_tables(source))
    except ConfigError as error:
        checks.append(CaptureCheck("tables", "problem", "settings", str(error)))
    except (SourceError, SourceUnavailable) as error:
        checks.append(CaptureCheck("server", "problem", "refused", str(error)))
    return checks, reported[-1] if reported else None
