"""Refuses a view in its source's dialect that reads what the connector of its feed hides.

The source answers from its own tables, so it would pass the connector's masks and filters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.stream.views.dialects.session import ANY_COLUMN, ANY_TABLE
from aegis_cluster.stream.views.failures import ViewError

if TYPE_CHECKING:
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.stream.views.dialects.session import ViewOutline


class ReadsHidden(ViewError):
    """A view would show what its feed hides."""


def require_visible(outline: ViewOutline, catalog: Catalog, feed: str) -> None:
    hiding = [table for table in catalog.tables if table.hidden or table.is_filtered]
    for name, column in sorted(outline.columns_read) if hiding else ():
        named = (t for t in catalog.tables if name.lower() in (t.name.lower(), t.full_name.lower()))
        parts = [part for table in named for part in (table, *catalog.parts(table))]
        for table in hiding if name == ANY_TABLE else parts:
            hidden = [each for each in table.hidden if column.lower() in (ANY_COLUMN, each.lower())]
            if not (hidden or table.is_filtered):
                continue
            what = f"the column {hidden[0]}" if hidden else "some rows or changes"
            reads = "It reads that"
            if name == ANY_TABLE:
                reads = f"It may read that through {outline.unfollowed or 'its query'}"
            raise ReadsHidden(
                f"The connector of feed {feed} hides {what} of {table.full_name}. {reads}, and its"
                " source would show the real values. Leave it out of the query, or read the feed's"
                f" own rows with dialect='duckdb' and feed={feed!r}, instead of source="
            )
