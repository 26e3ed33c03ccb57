"""Gives the tables of materialized views the indexes that their definitions have."""

from __future__ import annotations

import asyncio
import logging
import re
import sqlite3
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.databases import postgres
from aegis_cluster.databases.address import Address, quoted
from aegis_cluster.databases.errors import error_line, is_driver_error, is_unavailable
from aegis_cluster.errors import AegisError
from aegis_cluster.stream import MaterializedView

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.programs.view_files import KeptView

LOG = logging.getLogger(__name__)
AGAIN_S: Final = 1.0
_USUAL_METHOD: Final = re.compile(r"^USING\s+btree\s*", re.IGNORECASE)


async def create_indexes(
    engine: StreamingEngine, application_id: str, views: Sequence[KeptView], into: str
) -> None:
    """Return once each index exists, or has had its warning. None is unique, since a commit's rows
    are written one after the other."""
    address = Address.of(into)
    assert address is not None
    waiting = [view for view in views if view.indexes]
    while waiting:
        await asyncio.sleep(AGAIN_S)
        for view in [*waiting]:
            with suppress(AegisError):  # the worker reports an outage
                fresh = await MaterializedView(engine, f"{application_id}.{view.name}").freshness()
                if fresh.is_loaded and await asyncio.to_thread(_create, address, view):
                    waiting.remove(view)


def _create(address: Address, view: KeptView) -> bool:
    """Create the indexes of a view. Returns False if the table is not there yet."""
    for number, index in enumerate(view.indexes, 1):
        name = quoted(index.name or f"{view.name[:50]}_index_{number}")
        rest = _USUAL_METHOD.sub("", index.rest)
        try:
            with closing(_connect(address)) as connection, closing(connection.cursor()) as cursor:
                cursor.execute(f"CREATE INDEX IF NOT EXISTS {name} ON {quoted(view.name)} {rest}")
        except Exception as error:
            if not is_driver_error(error):
                raise
            is_missing = getattr(error, "pgcode", "") == "42P01" or "no such table" in str(error)
            if is_missing or is_unavailable(error):
                return False
            LOG.warning("Table %s gets no index %s: %s.", view.name, name, error_line(error))
    return True


def _connect(address: Address) -> Any:
    if not address.is_postgres:
        return sqlite3.connect(address.place, isolation_level=None)
    connection = postgres.connect(address.place)
    connection.autocommit = True
    return connection
