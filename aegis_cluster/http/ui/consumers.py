"""The dashboard's route that lists the consumers of all kinds.

They come from `ClusterMonitor`, the cache that all users share, and are filtered by the permissions
of the request's user (`request_access`) and by its search text (`filter_text`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.http.access import request_access
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.parameters import filter_text, page
from aegis_cluster.monitoring import lookup
from aegis_cluster.monitoring.groups import NOT_ASKED
from aegis_cluster.monitoring.states import summary_of

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor
    from aegis_cluster.monitoring.consumer_collector import ConsumerList
    from aegis_cluster.monitoring.model import ConsumerSummary


async def visible(watch: ClusterMonitor, call: HttpCall) -> ConsumerList:
    return (await watch.consumers.get()).seen_by(request_access(call.request).permits)


async def visible_with(watch: ClusterMonitor, call: HttpCall, name: str) -> ConsumerList:
    """Return the visible consumers, asking for the named one if the cached list has skipped it."""
    found = await visible(watch, call)
    if any(
        observed.unknown == NOT_ASKED and observed.consumer_id.name == name
        for observed in found.observed
    ):
        return (await lookup.take(watch.engine, name)).seen_by(request_access(call.request).permits)
    return found


async def listed(watch: ClusterMonitor, call: HttpCall) -> shapes.Consumers:
    """List the consumers. Those that need attention come first, so that no page size hides them."""
    found = await visible(watch, call)
    rows = list(map(summary_of, found.observed))
    if topic := call.request.query_params.get("topic"):
        rows = [row for row in rows if topic in (*row.reads, *row.writes)]
    text = filter_text(call)
    rows = [row for row in rows if text in _words(row)]
    rows.sort(key=lambda row: not row.needs_attention)
    with_problems = sum(row.needs_attention for row in rows)
    return shapes.Consumers(len(rows), with_problems, page(call, rows), found.unknown)


def _words(row: ConsumerSummary) -> str:
    return " ".join([row.label, row.state, *row.reads, *row.writes]).casefold()
