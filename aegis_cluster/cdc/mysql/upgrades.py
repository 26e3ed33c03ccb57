"""Finds the tables that releases 0.1.0 and 0.2.0 have captured wrongly."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.cdc.mysql.system_catalog import SEQUENCE

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.schema import Schema


def wrong_tables(database: str, schema: Schema) -> dict[str, str]:
    """Return these tables, each with the reason.

    database: as the address spells it.
    """
    wrong = {}
    for name in schema.scope.wanted(schema.tables):
        table = schema.tables[name]
        if table.refusal == SEQUENCE:
            wrong[name] = "an earlier release took this sequence for a table"
        elif table.refusal:
            continue
        elif table.database != database:
            wrong[name] = "an earlier release missed its changes, as the address has other capitals"
        elif table.key and not table.has_primary:
            wrong[name] = "an earlier release sent its existing rows without their key"
        elif name in schema.children:
            wrong[name] = "an earlier release missed what foreign keys or MERGE tables did to it"
    return wrong
