"""The dashboard's route for `aegis explain`, which diagnoses why something makes no progress.

It asks the cluster as the request's user, because findings name topics and readers. Consumers'
states are added from `ClusterMonitor`, the cache that all users share.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.admin.status import status_json, take_status_snapshot
from aegis_cluster.errors import Misuse
from aegis_cluster.http.responses import path_parameter
from aegis_cluster.http.ui.consumers import visible, visible_with
from aegis_cluster.monitoring import lookup, model
from aegis_cluster.monitoring.explain import gather

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

KINDS: Final = (
    "topic",
    "partition",
    "group",
    "subscription",
    "txn",
    "consumer",
    *(kind for kind in model.KINDS if kind != "group"),
)
WATCH_S: Final = 1.0
"""The time between the two observations that measure a reader's progress."""
SHARD_S: Final = 1.0
"""The time that each broker process has to report its status."""


async def explain(watch: ClusterMonitor, call: HttpCall) -> dict[str, Any]:
    kind, name = (path_parameter(call.request, part) for part in ("what", "name"))
    engine = call.engine
    get_status = partial(_status, call.engine.cluster)
    match kind:
        case "topic":
            explaining = gather.topic(engine, get_status, name)
            return await lookup.with_monitoring_state(explaining, visible(watch, call))
        case "partition":
            await call.topic(name.partition("/")[0])  # or the error would list all topics
            explanation = await gather.partition(get_status, name)
        case "group":
            explaining = gather.group(engine, get_status, name, WATCH_S)
            return await lookup.with_monitoring_state(explaining, visible_with(watch, call, name))
        case "subscription":
            explaining = gather.subscription(engine, get_status, name, WATCH_S)
            return await lookup.with_monitoring_state(explaining, visible(watch, call))
        case "txn":
            explanation = await gather.transaction(engine, get_status, name)
        case _ if kind in KINDS:
            found = await visible_with(watch, call, name)
            return lookup.explain_in(found, name, None if kind == "consumer" else kind)
        case _:
            raise Misuse(f"{kind[:40]!r} cannot be explained; allowed: {', '.join(KINDS)}.")
    return explanation.as_json()


async def _status(cluster: ClusterClient) -> dict[str, Any]:
    """Return the part of the cluster's status that `gather` needs."""
    await cluster.catch_up(None, cluster.deadline_in(gather.ANSWER_S))
    return status_json(cluster, await take_status_snapshot(cluster, cluster.deadline_in(SHARD_S)))
