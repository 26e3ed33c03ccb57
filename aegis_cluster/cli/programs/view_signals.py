"""Finds the rows and columns that views need in their feed."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.cdc.signals import Needs
from aegis_cluster.errors import SourceError, SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog, CatalogTable
    from aegis_cluster.stream.tables.specs import View, ViewSource


def plan_ahead(views: Sequence[View], source: str, feed: str) -> None:
    """Plan the views in their source's dialect before their feed has a catalog. If that fails,
    their tables are read once a worker has planned them."""
    from aegis_cluster.stream.views.dialects.source_query import session_at
    from aegis_cluster.stream.views.failures import ViewError

    if not (views := [view for view in views if view.origin is not None]):
        return
    with suppress(SourceError, SourceUnavailable, ViewError):  # the start reports it
        with session_at(source) as session:
            catalog = session.catalog([each.table for view in views for each in view.sources])
        for view in views:
            view.origin.plan(view, {feed: catalog})


def needs_of(views: Sequence[View], catalog: Catalog, *, may_narrow: bool) -> Needs:
    """may_narrow: whether rows may lack columns."""
    with_rows = set[str]()
    whole = set[str]()
    columns: dict[str, frozenset[str]] = {}
    for view in views:
        for source in view.sources:
            for table in catalog.named(source.table):
                key = catalog.key_of(table)
                parts = {part.full_name: part for part in (table, *catalog.parts(table))}
                names = _columns_read(view, source, table)
                if names is not None:
                    with_rows.update(parts)
                if view.has_star:
                    whole.update(parts)
                for name, part in parts.items():
                    known = columns.get(name, frozenset())
                    columns[name] = known.union(names or (), key, part.record_key)
    with_parts = {table.full_name for table in catalog.tables if table.is_partitioned}
    return Needs(
        columns.keys() - with_rows - with_parts,
        {name: names for name, names in columns.items() if may_narrow and name not in whole},
    )


def _columns_read(view: View, source: ViewSource, table: CatalogTable) -> Collection[str] | None:
    """Return None if the view needs no rows, since its source computes it."""
    from aegis_cluster.stream.views.statements import names_of_others

    if view.origin is not None:
        needed: Collection[str] | None = view.origin.needed.get(source.table)
        return needed
    names = {name.lower() for name in view.names} - names_of_others(view.queries, source)
    return [column.name for column in table.columns if column.name.lower() in names]
