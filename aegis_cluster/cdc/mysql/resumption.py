"""Compares the tables that a restarted MySQL connector captures with those of its last run.

The `notes` are a part of that run's stored progress. They have a digest of the table definitions
(`catalogue`), and the `stale` tables, whose rows changed without the binary log. Tables in
`pending.rebuilt` are truncated in the change feed, and get a new snapshot.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from aegis_cluster.cdc.mysql.progress import ALL_TABLES, CaptureProgress
from aegis_cluster.cdc.mysql.upgrade import wrong_tables
from aegis_cluster.cdc.table_choice import TableChoice

if TYPE_CHECKING:
    from aegis_cluster.cdc.mysql.schema import Schema
    from aegis_cluster.cdc.mysql.scope import Scope

log = logging.getLogger("aegis_cluster.cdc.mysql.reader")


def resume_tables(scope: Scope, schema: Schema, database: str, progress: CaptureProgress) -> None:
    """Find the tables that have to be read again because of what an earlier connector did."""
    notes = progress.notes
    before = scope.with_choice(notes.databases, TableChoice.from_stored(progress.wanted))
    if (before.databases, progress.wanted) != (scope.databases, scope.choice.stored()):
        notes.catalogue = 0
    schema.begin(notes)
    rebuilt = schema.pending.rebuilt
    captured = schema.captured
    rebuilt += captured if ALL_TABLES in notes.stale else scope.wanted(notes.stale)
    rebuilt += sorted(captured.keys() - before.wanted(captured))
    # Release 0.1 or 0.2 has stored this progress, and has captured some tables wrongly.
    if progress.is_old:
        for name, why in wrong_tables(database, schema).items():
            log.warning("The table %s is read again once: %s.", name, why)
            rebuilt.append(name)
