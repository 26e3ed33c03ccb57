"""Drops the tables of the views that were removed from an application's SQL file."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING
from urllib.parse import unquote

from aegis_cluster.cdc.targets.target import OFFSETS
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.removal.plan import Removal
from aegis_cluster.removal.targets import plan_writer

if TYPE_CHECKING:
    from aegis_cluster.databases.address import Address

LOG = logging.getLogger(__name__)


async def drop_removed_views(address: Address, application_id: str, views: Collection[str]) -> None:
    """Drop each table that an application has created for another view than these. One that
    something else needs stays, with a warning."""
    kept = {name if address.is_postgres else name.lower() for name in views}
    removed: list[str] = []

    def note_removed(key: str) -> bool:
        if (table := _table_in(key, application_id)) and table not in (*kept, *removed):
            removed.append(table)
        return False

    try:
        await _plan(address, application_id, note_removed)
        for table in removed:
            removal = await _plan(address, application_id, partial(_is_of, table, application_id))
            if removal.obstacles:
                reason = removal.obstacles[0].partition(" Drop that")[0]
                LOG.warning("View %s is removed, but its table stays. %s", table, reason)
            elif any(
                artifact.kind == "table" and artifact.name != OFFSETS
                for artifact in removal.artifacts
            ):
                await removal.run()
                LOG.info("View %s is removed, and so is its table.", table)
    except (SourceError, SourceUnavailable) as error:
        LOG.warning("The tables of removed views stay until the next start. %s", error)


async def _plan(address: Address, application_id: str, is_key: Callable[[str], bool]) -> Removal:
    def table_of(key: str, _partition: int) -> str:
        return _table_in(key, application_id)

    removal = Removal("the table of a view")
    writer = f"sink:{application_id}"
    await in_thread_to_end(
        partial(plan_writer, removal, address, writer, is_key, table_of, lambda _: None)
    )
    return removal


def _table_in(key: str, application_id: str) -> str:
    """Return the table whose offsets have this key; empty unless it is the application's."""
    table, _, owner = key.removeprefix("sink:").partition("/")
    return unquote(table) if key.startswith("sink:") and owner == application_id else ""


def _is_of(table: str, application_id: str, key: str) -> bool:
    return _table_in(key, application_id) == table
