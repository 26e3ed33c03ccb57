"""Runs all checks of a connector's source and mirrors, without a cluster. It only reads."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING

from aegis_cluster.cdc.checks import CaptureCheck, precondition
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.names import is_table
from aegis_cluster.cdc.table_settings import TableSettings
from aegis_cluster.cdc.targets.postgres import PostgresTarget
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import ConfigError, SourceError, SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.cdc.configuration import ConnectorConfig, MirrorConfig
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.schemas.catalog import Catalog


def check_connector(config: ConnectorConfig) -> list[CaptureCheck]:
    """Check what a connector's file names. This blocks."""
    checks, tables = check_source(config.source, config.tables)
    if tables is not None and (text := config.unmatched(tables.now)):
        checks.append(CaptureCheck("tables", "warning", "unmatched", text))
    for mirror in config.mirrors:
        try:
            checks += _check_mirror(mirror, tables and tables.catalog, config.tables)
        except (SourceError, SourceUnavailable) as error:
            checks.append(CaptureCheck("mirrors", "problem", "connection", str(error)))
    return checks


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
            TableSettings(settings).look(tables)
    except ConfigError as error:
        checks.append(CaptureCheck("tables", "problem", "settings", str(error)))
    except (SourceError, SourceUnavailable) as error:
        checks.append(CaptureCheck("server", "problem", "refused", str(error)))
    return checks, reported[-1] if reported else None


def _check_mirror(
    mirror: MirrorConfig, catalog: Catalog | None, settings: Mapping[str, CDCConfig]
) -> Iterator[CaptureCheck]:
    target = mirror.target
    name = name_of(target)
    if isinstance(target, PostgresTarget):
        with closing(target.clone()) as reader:
            reader.open_to_read()
            yield CaptureCheck("mirrors", "ok", "connection", f"{name} answers.")
            for table, columns, key in _copied(catalog, mirror.tables, TableSettings(settings)):
                try:
                    with reader.reading():
                        reader.prepare(table, columns, key)
                except SourceError as error:
                    yield CaptureCheck("mirrors", "problem", "table", str(error))
    else:
        place = target.name if os.path.exists(target.name) else os.path.dirname(target.name) or "."
        may_write = os.access(place, os.W_OK)
        what = f"This user {'may' if may_write else 'cannot'} write to {target.name}."
        do = "Create its directory, and allow this user to write there."
        yield precondition("mirrors", "write", what, do, holds=may_write)
    what = f"The table aegis_cdc_offsets in {name}, unless it is there."
    yield CaptureCheck("creates", "note", "mirror", what)


def _copied(
    catalog: Catalog | None, names: Sequence[str], settings: TableSettings
) -> Iterator[tuple[str, list[str], Sequence[str]]]:
    """Yield the name, the columns and the key of each table that a mirror gets."""
    if catalog is None:
        return
    for table in catalog.tables:
        source = ChangeSource("", table.schema, table.name, catalog.connector)
        if not table.obstacle and not table.is_partitioned and is_table(source, names):
            config = settings.of(source)
            listed = config and config.columns
            columns = [c.name for c in table.columns if not listed or c.name in listed]
            yield table.name, columns, table.record_key
