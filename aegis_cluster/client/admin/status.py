"""Administration of a whole cluster: its status, leader transfers, and finalizing an upgrade.

The idea: every shard reports its own replicas, and the status combines these
reports. A node that does not answer is shown as not alive, with the nodes that reach it. The
cluster view only adds load figures, stuck shards and leases: every
node returns its copy, and the newest valid one is used. Without a view, the status lacks these
figures and has the reason.

In a shard's status, `identity` is a map of facts about the shard, its node and the cluster. Its
"keepers" are the nodes that are to hold the metadata log.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, TypedDict, Unpack

from msgspec.structs import asdict

from aegis_cluster import versions
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.admin.readiness import lasting_risks, not_ready
from aegis_cluster.client.admin.status_snapshot import StatusSnapshot, keeping_up
from aegis_cluster.client.connection.cluster import ClusterClient, addresses_of
from aegis_cluster.config import control_endpoint
from aegis_cluster.errors import AegisError, UnsupportedVersion
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.security.acl.open_listeners import kinds_without_login
from aegis_cluster.wire.messages.bootstrap import EMPTY_DISK
from aegis_cluster.wire.messages.records import AskMetadata, AskStatus, AskView, StepDown

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import PartitionStatus
    from aegis_cluster.ids import LogId
    from aegis_cluster.security.keys import LinkKeys
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.records import Status

SHARD_TIMEOUT_S: Final = 2.0
"""Seconds to wait for the reply of a shard before it is shown as not alive."""

SECOND_LOOK_S: Final = 0.05
"""The pause before a replica that is behind is looked at again."""

AGAIN_S: Final = 0.5
"""Seconds beyond the deadline to ask again whether the others reach a silent node."""

VIEW_S: Final = 0.7
"""Seconds to wait for a node's view, which must not make `status` slow."""

LOGS_MAX: Final = 100_000
"""The logs that fit a request."""
_FIGURES: Final = (
    "term log_start high_watermark last_stable records_end compaction bytes limits local_start"
    " remote_bytes upload_bytes"
)

ViewAnswer = dict[str, Any]
"""One node's copy of the view, as `described` in `node.view.view` returns it."""


class ConnectionOptions(TypedDict, total=False):
    """How to reach a cluster: arguments of `ClusterClient`, or an embedded node's `client`."""

    keys: LinkKeys | None
    insecure: bool
    cluster_id: str
    client: ClusterClient


@asynccontextmanager
async def client_for(
    bootstrap: str, timeout: float, *, stale_ok: bool = False, **access: Unpack[ConnectionOptions]
) -> AsyncIterator[tuple[ClusterClient, float]]:
    """A client for one call, and the deadline of the call."""
    options: dict[str, Any] = dict(access)
    if (cluster := options.pop("client", None)) is not None:
        yield cluster, cluster.deadline(timeout)
        return
    cluster = ClusterClient(addresses_of(bootstrap), stale_ok=stale_ok, **options)
    try:
        yield cluster, cluster.deadline(timeout)
    finally:
        await cluster.close()


async def cluster_status(
    bootstrap: str, timeout: float, **access: Unpack[ConnectionOptions]
) -> dict[str, Any]:
    """The status of a cluster, from the reports of its shards: `{"nodes": [...], "topics": [...]}`.

    Raises `Unavailable` if no node answers in time, and `WrongCluster`.
    """
    async with client_for(bootstrap, timeout, stale_ok=True, **access) as (cluster, deadline):
        await cluster.refresh(None, deadline)
        infos = sorted(cluster.metadata.nodes.values(), key=lambda info: info.node)
        soon = min(deadline, cluster.now() + SHARD_TIMEOUT_S)
        reasons, views, snapshot = await asyncio.gather(
            asyncio.gather(*(_merge_metadata_of(cluster, info, soon) for info in infos)),
            asyncio.gather(*(ask_view(cluster, info, deadline) for info in infos)),
            take_status_snapshot(cluster, soon),
        )
        nodes = {info: snapshot.nodes.get(info, [None]) for info in infos}
        waiting = {info.node: why for info, why in zip(infos, reasons, strict=True) if why}
        status = status_json(cluster, StatusSnapshot(nodes, cluster.metadata.topics, waiting))
        add_view(status, {info.node: view for info, view in zip(infos, views, strict=True)})
        if "client" in access:  # nothing listens at the address that an embedded node registers
            status["nodes"][0]["endpoint"] = bootstrap
        return status


async def topics_status(cluster: ClusterClient, deadline: float) -> list[dict[str, Any]]:
    """The `topics` of a status, for a client that is connected and has fresh metadata."""
    return _topics(
        await take_status_snapshot(cluster, min(deadline, cluster.now() + SHARD_TIMEOUT_S))
    )


async def shard_status(
    endpoint: str, timeout: float, **access: Unpack[ConnectionOptions]
) -> dict[str, Any]:
    """The status of the shard at this control endpoint. Raises the errors of `cluster_status`."""
    async with client_for(endpoint, timeout, **access) as (cluster, deadline):
        status = await cluster.ask(endpoint, AskStatus(), deadline, connect_s=timeout)
        return asdict(status) | {"replicas": list(map(asdict, status.replicas))}


async def step_down(endpoint: str, timeout: float, **access: Unpack[ConnectionOptions]) -> int:
    """Have a shard transfer its leaderships to other nodes. Returns the number that it could not
    transfer."""
    async with client_for(endpoint, timeout, **access) as (cluster, deadline):
        return (await cluster.ask(endpoint, StepDown(), deadline, connect_s=timeout)).left


async def finalize(
    bootstrap: str, timeout: float, without: Sequence[str] = (), **access: Unpack[ConnectionOptions]
) -> str:
    """Finalize the cluster at the newest release, so that no node can go back to an older one.
    Returns the name of the release.

    without: names of nodes that need not answer.

    Raises `UnsupportedVersion` if a node runs an older release; `NotReady`, which names a node that
    does not answer; `Unavailable`, `WrongCluster`, `RequestTimeout`, `OutcomeUnknown`.
    """
    async with client_for(bootstrap, timeout, stale_ok=True, **access) as (cluster, deadline):
        await cluster.connect(deadline)
        await _require_one_release(cluster, deadline)
        snapshot = await take_status_snapshot(cluster, cluster.deadline_in(SHARD_TIMEOUT_S))
        listeners = {
            kind
            for shard, *_ in snapshot.nodes.values()
            if shard is not None
            for kind in kinds_without_login(shard.identity.get("machine") or {})
        }
        return versions.name_of(await cluster.finalize("", deadline, without, sorted(listeners)))


async def finalized_release(
    endpoints: Sequence[str], timeout: float, **access: Unpack[ConnectionOptions]
) -> int | None:
    """Return the newest release at which one of these nodes is finalized, or None if none answers.

    Raises `UnsupportedVersion` if one runs a program that does not work with this one.
    """

    async def ask(endpoint: str) -> int:
        try:
            return (await cluster.ask(endpoint, AskMetadata(0, [], True), deadline)).release
        except UnsupportedVersion:
            raise
        except AegisError:
            return 0

    async with client_for(",".join(endpoints), timeout, **access) as (cluster, deadline):
        return max(await map_concurrently(ask, endpoints)) or None


async def _require_one_release(cluster: ClusterClient, deadline: float) -> None:
    """Raise `UnsupportedVersion` in the middle of an upgrade. A controller that still runs the
    older program knows no later release, and would answer that all is done."""
    soon = cluster.now() + min(SHARD_TIMEOUT_S, (deadline - cluster.now()) / 4)
    running: list[tuple[int, str, str]] = []

    async def greet(info: NodeInfo) -> None:
        link = cluster.link(cluster.metadata.routes.control(info, 0))
        with contextlib.suppress(AegisError):  # the controller names a node that does not answer
            await link.ready(soon)
            if link.hello is not None:
                running.append((link.hello.newest, info.name, link.hello.program))

    await asyncio.gather(*map(greet, cluster.metadata.nodes.values()))
    if len({release for release, _, _ in running}) > 1:
        _, name, program = min(running)
        raise versions.node_too_old_error(name, program)


async def _merge_metadata_of(cluster: ClusterClient, info: NodeInfo, deadline: float) -> str | None:
    """Merge a node's metadata if it is newer. The node that answered first may not have the newest
    topics. Returns the reason to wait of a node with an empty disk."""
    try:
        endpoint = cluster.metadata.routes.control(info)
        request = AskMetadata(0, None, True, cluster.metadata.current_at)
        reply = await cluster.ask(endpoint, request, deadline, connect_s=SHARD_TIMEOUT_S)
        cluster.metadata.merge(reply, None)
    except AegisError as error:
        if error.details.get(EMPTY_DISK):
            return error.message
    return None


async def take_status_snapshot(
    cluster: ClusterClient,
    deadline: float,
    topics: Iterable[str] | None = None,
    is_down: Callable[[NodeInfo, str], bool] = lambda _node, _endpoint: False,
) -> StatusSnapshot:
    """Ask all shards about the metadata's log and these topics; None: for their whole status.

    is_down: names the shards that are not worth waiting for.
    """
    known = cluster.metadata.topics
    infos = {name: known[name] for name in topics or () if name in known}
    logs = [METADATA_LOG, *(row.log_id for info in infos.values() for row in info.partitions)]
    named = None if topics is None or len(logs) > LOGS_MAX else logs

    nodes = [info for _, info in sorted(cluster.metadata.nodes.items())]
    control = cluster.metadata.routes.control
    at = {node: [control(node, shard) for shard in range(node.shards)] for node in nodes}
    wanted = [endpoint for node in nodes for endpoint in at[node] if not is_down(node, endpoint)]

    async def ask(endpoints: list[str], until: float) -> dict[str, Status]:
        answers = await asyncio.gather(
            *(_status_with_retry(cluster, e, until, named) for e in endpoints)
        )
        return {e: answer for e, answer in zip(endpoints, answers, strict=True) if answer}

    def snapshot_of(answers: dict[str, Status]) -> StatusSnapshot:
        shards = {node: [answers.get(endpoint) for endpoint in at[node]] for node in nodes}
        return StatusSnapshot(shards, dict(known) if topics is None else infos)

    first = await ask(wanted, deadline)
    snapshot = snapshot_of(first)
    if len(first) < len(wanted) and any(snapshot.reached_by.values()):
        # They have answered before the wait. If that node has just failed, they know it by now.
        return snapshot_of(first | await ask(list(first), cluster.now() + AGAIN_S))
    return snapshot


async def _status_with_retry(
    cluster: ClusterClient, endpoint: str, deadline: float, logs: Sequence[LogId] | None
) -> Status | None:
    """The status of a shard, in which writes that are under way put no replica out of sync."""
    first = await ask_shard(cluster, endpoint, deadline, logs)
    reports = first.replicas if first else ()
    in_doubt = {r.group: r for r in reports if r.lagging and keeping_up(r, 0) != r.in_sync}
    if in_doubt and cluster.now() + SECOND_LOOK_S < deadline:
        await asyncio.sleep(SECOND_LOOK_S)
        second = await ask_shard(cluster, endpoint, deadline, list(in_doubt))
        if second:
            for later in second.replicas:
                if (led := in_doubt.get(later.group)) and led.term == later.term:
                    led.in_sync = sorted({*led.in_sync, *keeping_up(later, led.commit_index)})
    return first


async def ask_shard(
    cluster: ClusterClient, endpoint: str, deadline: float, logs: Sequence[LogId] | None = None
) -> Status | None:
    """The status of a shard; None if it does not answer.

    logs: see `AskStatus`.
    """
    request = AskStatus() if logs is None else AskStatus(list(logs))
    try:
        return await cluster.ask(endpoint, request, deadline, connect_s=deadline - cluster.now())
    except AegisError:
        return None


# ---- a status snapshot as JSON


def status_json(cluster: ClusterClient, snapshot: StatusSnapshot) -> dict[str, Any]:
    """A status snapshot in the shape of `aegis cluster status --json`, without the cluster view."""
    metadata = partition_json(snapshot, 0, snapshot.metadata)
    wanted = (
        list(map(snapshot.name_of, snapshot.identity.get("keepers") or ())) or metadata["replicas"]
    )
    risks = lasting_risks(snapshot)
    return {
        "cluster_id": cluster.metadata.cluster_id,
        "controller": metadata["leader"] or snapshot.names.get(cluster.metadata.controller),
        "metadata": metadata | {"wanted": wanted, "compaction": None, "limits": []},
        "release": _release(cluster.metadata.release, snapshot),
        "nodes": [node_json(snapshot, info) for info in snapshot.nodes],
        "topics": _topics(snapshot),
        # Partitions whose names the user is not authorized to see.
        "hidden": [_replication(snapshot, row) for row in snapshot.hidden],
        "unknown": snapshot.unknown,
        "last_backup": last_backup(snapshot),
        "failed_backups": snapshot.identity.get("failed_backups", 0),
        # Topics that have lost replicas in a recovery from a lost majority.
        "reduced_topics": snapshot.identity.get("reduced_topics", 0),
        "unstarted": snapshot.unstarted,
        "risks": risks,
        "not_ready": not_ready(snapshot) + risks,
    }


def last_backup(snapshot: StatusSnapshot) -> dict[str, int] | None:
    """The time and the age of the last backup; None if the cluster has recorded none."""
    if not (time_ms := snapshot.identity.get("last_backup_ms")):
        return None
    return {"time_ms": time_ms, "age_seconds": max(0, int(time.time() - time_ms / 1_000))}


def _release(finalized: int, snapshot: StatusSnapshot) -> dict[str, Any]:
    """The release at which the cluster is finalized, and the one to which its nodes can go back."""
    programs = [_program(shard) for shards in snapshot.nodes.values() for shard in shards if shard]
    is_open = any(versions.release_of(program) > finalized for program in programs)
    name = versions.name_of(finalized)
    return {"finalized": name, "way_back": name if is_open else None}


def _program(shard: Status) -> str:
    return str(shard.identity["program"])


def node_json(snapshot: StatusSnapshot, info: NodeInfo) -> dict[str, Any]:
    shards = snapshot.nodes[info]
    return {
        "name": info.name,
        "endpoint": control_endpoint(info.host, info.base_port),
        "alive": all(shards),
        "waiting": snapshot.waiting.get(info.node),
        "reached_by": list(map(snapshot.name_of, snapshot.reached_by.get(info.node, ()))),
        "version": ", ".join(sorted({_program(shard) for shard in shards if shard})) or None,
        "rack": info.rack or None,
        "state": dict(snapshot.identity.get("states", ())).get(info.node, "active"),
        "disk": disk_of(shards),
        "deaths": machine_field(shards, "deaths") or [],
        "memory_limit_bytes": (machine_field(shards, "memory") or {}).get("limit_bytes"),
        "shards": [_shard_line(number, shard) for number, shard in enumerate(shards)],
    }


def disk_of(shards: Sequence[Status | None]) -> dict[str, Any] | None:
    """The size and free space of a node's disk, and whether it is nearly full, if a shard says."""
    disk: dict[str, Any] | None = machine_field(shards, "disk")
    return disk


def machine_field(shards: Sequence[Status | None], name: str) -> Any:
    """One field of the report on a node's machine; None if no shard has it."""
    machines = (shard.identity.get("machine") or {} for shard in shards if shard)
    return next((machine[name] for machine in machines if name in machine), None)


def _shard_line(number: int, shard: Status | None) -> dict[str, Any]:
    if shard is None:
        return {"shard": number, "alive": False}
    replicas = shard.replicas
    return {
        "shard": number,
        "alive": True,
        "boot_id": shard.identity.get("boot_id"),
        "version": _program(shard),
        "replicas": len(replicas),
        "leaders": sum(replica.role == "leader" for replica in replicas),
        "damaged": shard.damaged,
        "violations": shard.identity.get("violations", 0),
        "scrub": shard.identity.get("scrub"),
        "no_majority": shard.identity.get("no_majority"),
    }


def _topics(snapshot: StatusSnapshot) -> list[dict[str, Any]]:
    return [
        {
            "name": name,
            "partitions": [partition_json(snapshot, *numbered) for numbered in enumerate(rows)],
            "settings": dataclasses.asdict(snapshot.infos[name].settings),
            "internal": not snapshot.infos[name].role.is_listed,
        }
        for name, rows in snapshot.topics.items()
    ]


def partition_json(snapshot: StatusSnapshot, number: int, row: PartitionStatus) -> dict[str, Any]:
    figures = {name: row.report and getattr(row.report, name) for name in _FIGURES.split()}
    return {"partition": number, **_replication(snapshot, row), **figures}


def _replication(snapshot: StatusSnapshot, row: PartitionStatus) -> dict[str, Any]:
    name = snapshot.name_of
    return {
        "group": row.log,
        "leader": name(row.leader) if row.leader else None,
        "replicas": list(map(name, row.replicas)),
        "in_sync": list(map(name, row.in_sync)),
        "out_of_sync": [lag._asdict() | {"node": name(lag.node)} for lag in row.out_of_sync],
        "unreached": list(map(name, row.unreached)),
    }


# ---- the cluster view


async def ask_view(cluster: ClusterClient, info: NodeInfo, deadline: float) -> ViewAnswer:
    """A node's copy of the view, or the reason why it has none."""
    deadline = min(deadline, cluster.now() + VIEW_S)
    try:
        endpoint = cluster.metadata.routes.control(info)
        return (await cluster.ask(endpoint, AskView(), deadline, connect_s=VIEW_S)).view
    except AegisError as error:
        return {"state": "down", "why": str(error)}


def add_view(status: dict[str, Any], views: Mapping[int, ViewAnswer]) -> None:
    """Add the newest copy of the view to a `status`: `status["view"]`, and figures of each node and
    shard.

    views: by node id, in the order of `status["nodes"]`.
    """
    for node, node_view in zip(status["nodes"], views.values(), strict=True):
        node["view"] = {name: node_view.get(name) for name in ("state", "why", "role")}
    best = max(views.values(), key=_rank, default={"state": "down", "why": "no node was asked"})
    status["view"] = {"state": best.get("state"), "why": best.get("why")}
    if best.get("state") != "up":
        return
    try:
        _add_details(status, views, best)
    except (KeyError, TypeError, ValueError) as error:
        why = f"the nodes describe it in a way that is not understood here ({error!r})"
        status["view"] = {"state": "down", "why": why}


def _add_details(status: dict[str, Any], views: Mapping[int, ViewAnswer], best: ViewAnswer) -> None:
    names = {node: each["name"] for node, each in zip(views, status["nodes"], strict=True)}
    status["view"] |= {
        "leader": names.get(best["leader"]),
        "reign": best["reign"],  # the epoch of the view's leader
        "leases": [_lease(lease) for lease in best["leases"]],
    }
    seen = {node_entry["node"]: node_entry for node_entry in best["nodes"]}
    for node, each in zip(views, status["nodes"], strict=True):
        if node in seen:
            _add_figures(each, seen[node])


def _rank(view: ViewAnswer) -> tuple[bool, int, int]:
    return view.get("state") == "up", view.get("reign", 0), view.get("clock_ms", 0)


def _lease(lease: list[Any]) -> dict[str, Any]:
    name, holder, token, left_ms = lease
    return {"name": name, "holder": holder, "token": token, "ends_in_s": left_ms / 1000}


def _add_figures(node: dict[str, Any], node_entry: dict[str, Any]) -> None:
    node["announced"] = node_entry["up"]
    node["since_ms"] = node_entry.get("since_ms")
    node["clock_ahead_ms"] = node_entry.get("clock_ahead_ms")
    node["load"] = node_entry.get("load", {})
    shards = {shard["shard"]: shard for shard in node_entry.get("shards", [])}
    for shard in node["shards"]:
        announced = shards.get(shard["shard"])
        if announced is not None and node_entry["up"] and not shard["alive"]:
            shard["stuck_ms"] = announced.get("stuck_ms", 0)
        # After a restart, the view may still have the figures of the previous process.
        if announced is not None and announced.get("boot_id") == shard.get("boot_id"):
            shard["since_ms"] = announced.get("since_ms")
            shard["load"] = {
                name: announced[name]
                for name in ("cpu_percent", "memory_bytes")
                if name in announced
            }
