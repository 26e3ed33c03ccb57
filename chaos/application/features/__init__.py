"""The table of features. Each comes after those that it needs."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

from aegis_cluster.network.gateway_arguments import HTTP_LIBRARIES
from chaos.application.features import (
    background,
    capture,
    event_store,
    messaging,
    monitoring,
    processors,
    schemas,
    tasks,
)

if TYPE_CHECKING:
    from chaos.application.feature import Feature

FEATURES: Final[dict[str, type[Feature]]] = {
    "producer": messaging.Producer,
    "group": messaging.Group,
    "queue": messaging.Queue,
    "delays": messaging.Delays,
    "schedule": messaging.Ticks,
    "transactions": messaging.Transactions,
    "events": event_store.Events,
    "aggregates": event_store.Aggregates,
    "outgoing": event_store.OutgoingMessages,
    "projection": event_store.Purchases,
    "joining_projection": event_store.Deliveries,
    "database": capture.Database,
    "feed": capture.Feed,
    "mirror": capture.Mirror,
    "outbox": capture.Outbox,
    "totals": processors.Totals,
    "rekeyed_totals": processors.RekeyedTotals,
    "report": processors.Report,
    "windows": processors.Windows,
    "feed_totals": processors.FeedTotals,
    "live_tables": processors.LiveTables,
    "views": processors.Views,
    "schemas": schemas.Schemas,
    "background": background.Block,
    "tasks": tasks.Invoices,
    "monitoring": monitoring.Monitoring,
}
if not all(map(find_spec, HTTP_LIBRARIES)):  # the extra `http`
    del FEATURES["schemas"]
if not find_spec("duckdb"):  # the extra `sql`
    del FEATURES["views"]
