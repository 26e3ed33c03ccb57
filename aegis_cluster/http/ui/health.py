"""The verdict of `aegis cluster status`, from the figures that all dashboards share."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import msgspec

from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.client.admin.readiness import lasting_risks
from aegis_cluster.client.admin.status import ViewAnswer, add_view, ask_view, node_json, status_json
from aegis_cluster.errors import AegisError
from aegis_cluster.http.access import request_access
from aegis_cluster.http.ui.parameters import visibility
from aegis_cluster.http.ui.watch import ANSWER_S, GLANCE_S
from aegis_cluster.monitoring.health import details, needing_attention
from aegis_cluster.monitoring.states import summary_of
from aegis_cluster.security.acl.redaction import visible_damage

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor
    from aegis_cluster.wire.descriptions import NodeInfo

_STATUSES: WeakKeyDictionary[StatusSnapshot, dict[str, Any]] = WeakKeyDictionary()
"""The JSON of each snapshot, which takes too long to make for each request."""


async def verdict(
    watch: ClusterMonitor, call: HttpCall, snapshot: StatusSnapshot, liveness: StatusSnapshot
) -> tuple[list[str] | None, list[str]]:
    """Return what needs attention, or None while that is not known; and the nodes' reports.

    liveness: a newer snapshot, which only says whether the nodes answer.
    """
    if snapshot not in _STATUSES:
        _STATUSES[snapshot] = status_json(watch.engine.cluster, snapshot)
    views, consumers = await asyncio.gather(
        watch.cache_of(_views).soon(GLANCE_S), _consumers(watch, call)
    )
    nodes = [
        node_json(snapshot if _answers(info, snapshot, liveness) else liveness, info)
        for info in liveness.nodes
    ]
    status = _STATUSES[snapshot] | {"nodes": nodes, "consumers": consumers or []}
    add_view(status, {info.node: (views or {}).get(info.node, {}) for info in liveness.nodes})
    sees = visibility(call)
    status["risks"] = lasting_risks(snapshot, sees)
    _hide_topics(status, lambda name: is_internal_topic(name) or sees(name))
    attention = needing_attention(status)
    return (attention if attention or consumers is not None else None), details(nodes)


def _answers(info: NodeInfo, *snapshots: StatusSnapshot) -> bool:
    return all(all(snapshot.nodes.get(info, [None])) for snapshot in snapshots)


async def _views(watch: ClusterMonitor) -> dict[int, ViewAnswer]:
    cluster = watch.engine.cluster
    alive = [info for info, shards in (await watch.node_liveness.get()).nodes.items() if shards[0]]
    deadline = cluster.deadline_in(ANSWER_S)
    views = await asyncio.gather(*(ask_view(cluster, info, deadline) for info in alive))
    return {info.node: view for info, view in zip(alive, views, strict=True)}


async def _consumers(watch: ClusterMonitor, call: HttpCall) -> list[Any] | None:
    with suppress(AegisError):
        if found := await watch.consumers.soon(GLANCE_S):
            visible = found.seen_by(request_access(call.request).permits)
            return list(msgspec.to_builtins(list(map(summary_of, visible.observed))))
    return None


def _hide_topics(status: dict[str, Any], sees: Callable[[str], bool]) -> None:
    """Do what the nodes do for a user's own request."""
    hidden = [topic for topic in status["topics"] if not sees(topic["name"])]
    status["topics"] = [topic for topic in status["topics"] if sees(topic["name"])]
    status["hidden"] = [*status["hidden"], *(row for t in hidden for row in t["partitions"])]
    for shard in (shard for node in status["nodes"] for shard in node["shards"]):
        damaged = shard.get("damaged", ())
        shard["damaged"] = [visible_damage(row, sees, lambda: not hidden) for row in damaged]
