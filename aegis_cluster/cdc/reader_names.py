"""Warns of tables that a reader names, and of which its change feed gets no changes.

A feed also has changes of dropped tables, and others may be created later, so such a name can be
right.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.cdc.names import is_table, table_hint

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.schemas.catalog import Catalog


def name_warnings(
    names: Sequence[str], tables: Collection[ChangeSource], catalog: Catalog | None
) -> Iterator[str]:
    """Yield a sentence for each name that is unknown, or not captured.

    tables: those of the database.
    """
    for name in names:
        found = catalog.named(name) if catalog else []
        if found and found[0].obstacle:
            yield f"Table {found[0].full_name} {found[0].obstacle}."
        elif not any(is_table(source, [name]) for source in tables):
            tip = table_hint(name, (source[1:3] for source in tables))
            yield f"No table is called {name!r} now, so there is nothing new of it; {tip}"
