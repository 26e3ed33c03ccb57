"""Finds the tables that only views read which their source computes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from aegis_cluster.errors import SourceError, SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.tables.specs import View


def plan_ahead(views: Sequence[View], source: str, feed: str) -> bool:
    """Plan views before their feed has a catalog. Returns False if that is not possible."""
    from aegis_cluster.stream.views.dialects.source_query import session_at
    from aegis_cluster.stream.views.failures import ViewError

    try:
        with session_at(source) as session:
            catalog = session.catalog([each.table for view in views for each in view.sources])
        return not any(view.origin.plan(view, {feed: catalog}).is_provisional for view in views)
    except (SourceError, SourceUnavailable, ViewError):  # the start reports it
        return False


def signal_tables(views: Sequence[View], catalog: Catalog) -> set[str]:
    """Return the full names of the tables whose rows none of these planned views needs."""
    read = set[str]()
    needed = set[str]()
    for view in views:
        tables = (table for source in view.sources for table in catalog.named(source.table))
        parts = {part.full_name for table in tables for part in catalog.parts(table)}
        (needed if view.origin.needs_rows else read).update(parts)
    return read - needed
