"""The dashboard's routes about the whole cluster: nodes, replica moves and backups."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from importlib.util import find_spec
from itertools import filterfalse
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster import versions
from aegis_cluster.backup.notice import backups_in
from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.client.admin import moves
from aegis_cluster.client.admin.status import disk_of, last_backup, node_json
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.errors import AegisError
from aegis_cluster.http.access import SEE_NODES, request_access
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.health import verdict
from aegis_cluster.http.ui.parameters import may, visibility
from aegis_cluster.http.ui.watch import ANSWER_S, SNAPSHOT_S
from aegis_cluster.security.acl.model import ANONYMOUS, ANY, Kind, Mode, Operation
from aegis_cluster.security.acl.rules import decide_for_any
from aegis_cluster.topic_options import OPTIONS
from aegis_cluster.wire.messages.moves import AskMoves, Moves
from aegis_cluster.wire.messages.records import AskView

if TYPE_CHECKING:
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

PROBLEM_TOPICS_MAX: Final = 20


async def me(watch: ClusterMonitor, call: HttpCall) -> shapes.Me:
    access = request_access(call.request)
    # The monitor's engine is the gateway's own client of the cluster.
    metadata = watch.engine.cluster.metadata
    acls = access.authorizer.acls()
    entrance = call.request.app.state.entrance
    return shapes.Me(
        None if access.caller.user == ANONYMOUS else access.caller.user,
        versions.PROGRAM,
        metadata.cluster_id,
        embedded=isinstance(metadata.routes, OneNodeRoutes),
        sql=all(find_spec(name) for name in ("duckdb", "pyarrow")),
        data=True,
        sees_nodes=access.authorizer.permits(access.caller, SEE_NODES),
        has_acls=metadata.has_acls or acls.mode is Mode.ENFORCE,
        may_create=await may(call, Operation.CREATE, Kind.CLUSTER)
        or await may(call, Operation.CREATE, Kind.TOPIC, ANY)
        or decide_for_any(acls.rules, access.caller, Operation.CREATE, Kind.TOPIC).is_allowed,
        topic_options=[
            shapes.FormField(name, row.label, row.unit.name.lower(), row.default, row.choices)
            for name, row in OPTIONS.items()
        ],
        has_logins=entrance.has_logins,
        is_local=entrance.gate.is_local,
    )


async def cluster(watch: ClusterMonitor, call: HttpCall) -> shapes.Cluster:
    snapshot = await watch.snapshot_soon()
    liveness = await watch.node_liveness.get()
    names = list(filterfalse(is_internal_topic, snapshot.topics))
    seen = {name: snapshot.topics[name] for name in filter(visibility(call), names)}
    rows = [*(row for name in names for row in snapshot.topics[name]), *snapshot.hidden]
    internal = [row for name in snapshot.topics.keys() - names for row in snapshot.topics[name]]
    leaders = Counter(row.leader for row in rows)
    replicas = Counter(node for row in rows for node in row.replicas)
    nodes = []
    for info, shards in liveness.nodes.items():
        fields = node_json(liveness, info)
        disk = disk_of(snapshot.nodes.get(info, ()))
        fields["disk"] = disk and disk | {"total_bytes": disk["bytes"]}
        fields |= {"leaders": leaders[info.node] * any(shards), "replicas": replicas[info.node]}
        nodes.append(msgspec.convert(fields, shapes.Node))
    with_problems = [name for name in seen if any(row.is_under_replicated for row in seen[name])]
    with_problems.sort(key=lambda name: all(row.leader for row in seen[name]))
    controller = liveness.metadata.leader
    visible = sum(map(len, seen.values()))
    return shapes.Cluster(
        liveness.name_of(controller) if controller else None,
        nodes,
        len(seen),
        visible,
        leaders[None],
        sum(row.is_under_replicated for row in rows),
        with_problems[:PROBLEM_TOPICS_MAX],
        len(rows) - visible,
        sum(row.is_under_replicated for row in (*internal, snapshot.metadata)),
        snapshot.unknown,
        *await verdict(watch, call, snapshot, liveness),
    )


async def work(watch: ClusterMonitor, call: HttpCall) -> shapes.Work:
    plan = await watch.shared(_moves)
    backups = await watch.shared(_backups)
    sees = visibility(call)
    names = {row.node: row.name for row in plan.nodes}
    rows = [
        shapes.Move(
            row.topic,
            row.partition,
            [names.get(node, f"node {node}") for node in row.origin],
            [names.get(node, f"node {node}") for node in row.target],
            row.size,
            row.left,
            row.stuck or None,
        )
        for row in (row if sees(row.topic) else row.anonymous() for row in plan.moves)
    ]
    left = plan.waiting_bytes + sum(row.left for row in plan.moves)
    unknown = "Running backups are unknown, because no node knows the leases." * (backups is None)
    last = last_backup(await watch.node_liveness.get())
    return shapes.Work(
        rows,
        plan.waiting,
        left,
        plan.is_rebalancing,
        backups or [],
        unknown or None,
        last["age_seconds"] if last else None,
    )


async def _moves(watch: ClusterMonitor) -> Moves:
    return await moves.ask(watch.engine.cluster, AskMoves(), watch.engine.deadline(SNAPSHOT_S))


async def _backups(watch: ClusterMonitor) -> list[shapes.Backup] | None:
    client = watch.engine.cluster
    for info, shards in (await watch.node_liveness.get()).nodes.items():
        if shards[0]:
            with suppress(AegisError):  # an embedded node has no view
                endpoint = client.metadata.routes.control(info, 0)
                view = (await client.ask(endpoint, AskView(), client.deadline_in(ANSWER_S))).view
                if view.get("state") == "up":
                    return [shapes.Backup(*backup) for backup in backups_in(view.get("leases", ()))]
    return [] if isinstance(client.metadata.routes, OneNodeRoutes) else None
