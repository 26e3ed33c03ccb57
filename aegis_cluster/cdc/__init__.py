"""Change data capture: publishes a database's changes as a feed, a specialised topic.

A change passes through these modules in this order:

- `source` is the interface between a connector and a database. `sqlite`, `postgres` and `mysql`
  implement it; each runs its driver in its own thread (`source_thread`).
- `connector` copies a source's changes into its feed (`feed_log`). `column_filter` leaves out and
  masks columns on the way, by the settings of each table; `table_settings` compares these with the
  tables that exist, and `copies` finds copies of them. `record_size` makes changes fit, and
  `bad_changes` stops at the others or skips them. `table_choice` selects a source's tables.
  `catalog_keeper` stores what the source says about its tables.
- `envelope` and `values` encode changes in the feed, `events` has the classes that readers get, and
  `subscription` selects among them.
- `publisher` publishes a feed to other topics: `outbox` publishes a table's rows as messages, and
  `debezium` each table's changes in Debezium format. `mirror` applies a feed to another database,
  through `targets`.
- `edits` compares a start with the stored definitions, and `planning` does so for a whole file.
- `installation` describes what a source has created in its database, and removes it.
- `verify` compares a feed and its mirrors with the live tables, and repairs them.

`engine` offers all of this to programs, `configuration` reads a connector from a file, and
`commands` lets other processes read a connector's status and send it commands.

A *mark* is a source's opaque resume state, which the feed stores with its changes. A *consistent
point* is a transaction boundary outside any snapshot. A feed's *catalog* has the definitions of its
tables: a table's *parts* store its rows (itself, its partitions, or its inheritance children, the
*heirs*), and its *obstacle* is the reason why it is not captured.

In: a `StreamingEngine` and a source. Out: `ChangeEvent`s. It depends on the client library alone.

A change is in its feed exactly once, even after crashes: its position in the source is stored in
the same log entry, and the feed's leader refuses a position that it already has.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.basics.lazy_imports import lazy_imports
from aegis_cluster.errors import SourceError, SourceUnavailable

if TYPE_CHECKING:
    from aegis_cluster.cdc.connector import ConnectorState
    from aegis_cluster.cdc.debezium.publisher import DebeziumConfig, DebeziumPublisher
    from aegis_cluster.cdc.engine import CDCEngine
    from aegis_cluster.cdc.events import (
        ChangeEvent,
        ChangeSource,
        Delete,
        Insert,
        Operation,
        Position,
        Truncate,
        Update,
    )
    from aegis_cluster.cdc.mirror.mirror import Mirror, PostgresTarget, SQLiteTarget
    from aegis_cluster.cdc.mysql.retention import MySQLLag
    from aegis_cluster.cdc.mysql.source import MySQLSource
    from aegis_cluster.cdc.outbox import OutboxConfig, OutboxRouter
    from aegis_cluster.cdc.planning import planners_of
    from aegis_cluster.cdc.postgres import PostgresLag, PostgresSource
    from aegis_cluster.cdc.progress import SnapshotProgress
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.cdc.sqlite.removal import release_column
    from aegis_cluster.cdc.sqlite.source import SQLiteSource
    from aegis_cluster.cdc.subscription import ChangeSubscription, ChangeTransaction
    from aegis_cluster.cdc.values import UNCHANGED
    from aegis_cluster.cdc.verify.config import VerifyConfig
    from aegis_cluster.cdc.verify.report import (
        Difference,
        TableComparison,
        VerifyProgress,
        VerifyReport,
    )
else:
    # On first use, so that a processor that only reads a feed does not load the connectors.
    _, __getattr__ = lazy_imports(
        __name__,
        {
            "connector": "ConnectorState",
            "debezium.publisher": "DebeziumConfig DebeziumPublisher",
            "engine": "CDCEngine",
            "events": "ChangeEvent ChangeSource Delete Insert Operation Position Truncate Update",
            "mirror.mirror": "Mirror PostgresTarget SQLiteTarget",
            "mysql.retention": "MySQLLag",
            "mysql.source": "MySQLSource",
            "outbox": "OutboxConfig OutboxRouter",
            "planning": "planners_of",
            "postgres": "PostgresLag PostgresSource",
            "progress": "SnapshotProgress",
            "selection": "CDCConfig",
            "sqlite.removal": "release_column",
            "sqlite.source": "SQLiteSource",
            "subscription": "ChangeSubscription ChangeTransaction",
            "values": "UNCHANGED",
            "verify.config": "VerifyConfig",
            "verify.report": "Difference TableComparison VerifyProgress VerifyReport",
        },
    )

__all__ = [
    "UNCHANGED",
    "CDCConfig",
    "CDCEngine",
    "ChangeEvent",
    "ChangeSource",
    "ChangeSubscription",
    "ChangeTransaction",
    "ConnectorState",
    "DebeziumConfig",
    "DebeziumPublisher",
    "Delete",
    "Difference",
    "Insert",
    "Mirror",
    "MySQLLag",
    "MySQLSource",
    "Operation",
    "OutboxConfig",
    "OutboxRouter",
    "Position",
    "PostgresLag",
    "PostgresSource",
    "PostgresTarget",
    "SQLiteSource",
    "SQLiteTarget",
    "SnapshotProgress",
    "SourceError",
    "SourceUnavailable",
    "TableComparison",
    "Truncate",
    "Update",
    "VerifyConfig",
    "VerifyProgress",
    "VerifyReport",
    "planners_of",
    "release_column",
]
