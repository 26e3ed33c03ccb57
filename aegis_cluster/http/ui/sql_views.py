"""The routes that show materialized views. They read with the permissions of their user."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.errors import AegisError
from aegis_cluster.http.responses import path_parameter
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.parameters import filter_text, page
from aegis_cluster.stream.freshness import MaterializedView, definition_of, view_names

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor


# The shared status cache (`ClusterMonitor`) is not used.
async def listed(_watch: ClusterMonitor, call: HttpCall) -> shapes.SqlViews:
    names = [name for name in await view_names(call.engine) if filter_text(call) in name.casefold()]
    return shapes.SqlViews(
        len(names), await map_concurrently(partial(_listed, call), page(call, names))
    )


async def _listed(call: HttpCall, name: str) -> shapes.SqlViewRow:
    try:
        return await _row(call, name)
    except AegisError as error:  # its sources may be hidden from this user
        return shapes.SqlViewRow(name, unknown=str(error))


async def describe(_watch: ClusterMonitor, call: HttpCall) -> shapes.SqlView:
    name = path_parameter(call.request, "view")
    application, bare_name, query = await definition_of(call.engine, name)
    row = await _listed(call, f"{application}.{bare_name}")
    return shapes.SqlView(row, application, bare_name, query)


async def _row(call: HttpCall, name: str) -> shapes.SqlViewRow:
    freshness = await MaterializedView(call.engine, name).freshness()
    commits = [
        shapes.ShownCommit(feed, str(commit.position.lsn), commit.timestamp)
        for feed, commit in freshness.commits.items()
    ]
    lags = freshness.lag, freshness.lag_records
    return shapes.SqlViewRow(name, freshness.is_loaded, *lags, freshness.error or None, commits)
