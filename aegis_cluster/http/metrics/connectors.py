"""The metrics of change data capture, from the statuses that connectors publish (`cdc.commands`).

A connector writes a database's changes to a topic, its feed. It is a client without an address, so
its control topic is the only way to it. Each is read once, and then only its new records.

The rule it protects: old figures are not shown as new. A connector that is silent has no role, lag
or progress.
"""

from __future__ import annotations

import contextlib
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.cdc.bad_changes import SKIPPED
from aegis_cluster.cdc.control_topic import STATUS, ControlTopics, feed_in, newest_in, sent_at
from aegis_cluster.http.metrics.text import Metric
from aegis_cluster.limits import CONNECTOR_SILENT_S

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient

READ_S: Final = 2.0
ROLES: Final = ("starting", "running", "stopped", "silent")


class _Snapshot(msgspec.Struct):
    rows: int
    waiting: int


class ConnectorFigures(msgspec.Struct):
    """The fields of a status that become metrics.

    sent_ms: the time of its record.
    """

    role: str = "silent"
    is_current: bool = False
    changes: int = 0
    last_ms: int = 0
    error: str | None = None
    warning: str | None = None
    warnings: int = 0
    snapshot: _Snapshot | None = None
    lag_seconds: float | None = None
    lag_bytes: int | None = None
    sent_ms: int = 0


class Connectors(ControlTopics):
    """Follows the statuses of all connectors of a cluster."""

    async def newest(self, cluster: ClusterClient) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the newest statuses, and the records of skipped changes, by their names."""
        topics = await self.caught_up(cluster, cluster.deadline_in(READ_S))
        return newest_in(topics, STATUS), newest_in(topics, SKIPPED)

    async def metrics(self, cluster: ClusterClient) -> list[Metric]:
        """Return the metrics of all feeds that the cluster's metadata has."""
        topics = sorted(cluster.metadata.topics.items())
        statuses = {
            name: ConnectorFigures() for name, info in topics if info.settings.kind == "cdc"
        }
        reports, skipped = await self.newest(cluster) if statuses else ({}, {})
        for feed in statuses.keys() & reports.keys():
            with contextlib.suppress(msgspec.ValidationError):  # any client may write there
                statuses[feed] = msgspec.convert(reports[feed].payload, ConnectorFigures)
                statuses[feed].sent_ms = round(1_000 * sent_at(reports[feed]))
        return [*connector_metrics(statuses, Counter(map(feed_in, skipped)), time.time())]


def connector_metrics(
    statuses: Mapping[str, ConnectorFigures], skipped: Mapping[str, int], now_s: float
) -> Iterator[Metric]:
    """Return the metrics of feeds.

    skipped: the number of skipped rows and events of each.
    """
    prefix = "aegis_cdc_"
    state = Metric(f"{prefix}connector_state", "1 for the state that the feed's connector is in.")
    age = Metric(f"{prefix}status_age_seconds", "Time since the connector has reported.")
    failed = Metric(f"{prefix}error", "1 if the connector has failed, or tries again.")
    warnings = Metric(f"{prefix}warnings", "Number of problems that `aegis cdc status` shows.")
    skips = Metric(f"{prefix}skipped", "Number of rows and events that were skipped.")
    current = Metric(f"{prefix}is_current", "1 if the connector has read all changes.")
    changes = Metric(f"{prefix}changes_total", "Changes since the connector started.", "counter")
    lag_s = Metric(f"{prefix}lag_seconds", "Age of the change that the connector has reached.")
    lag = Metric(f"{prefix}lag_bytes", "Size of the server's log that the feed still needs.")
    rows = Metric(f"{prefix}snapshot_rows", "Rows of the table that is being read, so far.")
    tables = Metric(f"{prefix}snapshot_tables", "Number of tables that are still to be read.")
    for feed, status in statuses.items():
        age_s = max(0.0, now_s - status.sent_ms / 1000)
        is_silent = age_s > CONNECTOR_SILENT_S and status.role != "stopped"
        for role in ROLES:
            state.add(int(role == ("silent" if is_silent else status.role)), feed=feed, state=role)
        skips.add(skipped[feed], feed=feed)
        if not status.sent_ms:
            continue
        age.add(round(age_s, 3), feed=feed)
        failed.add(int(status.error is not None), feed=feed)
        warnings.add(status.warnings or int(status.warning is not None), feed=feed)
        if is_silent or status.role != "running":
            continue
        current.add(int(status.is_current), feed=feed)
        changes.add(status.changes, feed=feed)
        is_behind = not status.is_current and status.last_ms > 0
        behind_s = (status.sent_ms - status.last_ms) / 1000 if is_behind else 0.0
        lag_s.add(round(max(0.0, status.lag_seconds or behind_s), 3), feed=feed)
        if status.lag_bytes is not None:
            lag.add(status.lag_bytes, feed=feed)
        snapshot = status.snapshot
        rows.add(0 if snapshot is None else snapshot.rows, feed=feed)
        tables.add(0 if snapshot is None else snapshot.waiting + 1, feed=feed)
    yield from (state, age, failed, warnings, skips, current, changes, lag_s, lag, rows, tables)
