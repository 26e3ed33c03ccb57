"""Whether this node lives, and whether it is ready for clients.

`/health` is for whoever restarts processes: it fails only if a shard of this node
does not answer. It asks no other node. `/ready` is for whoever sends clients here, or stops the
next node: it fails while the node starts, hears too few of the others, is not reached or not in
sync, or has no free space for messages. Both name the reasons. Equal disks fill together, and their
nodes still serve readers, so `/ready?exclude=disk` leaves that reason out.

`ReadinessTracker` decides which shortfalls, such as replicas out of sync, make the node unready.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.stuck import stuck_reason
from aegis_cluster.client.admin.readiness import describe_problems, readiness_problems
from aegis_cluster.client.admin.status import take_status_snapshot
from aegis_cluster.errors import AegisError
from aegis_cluster.http.access import AccessLevel, DeclaredRoute
from aegis_cluster.http.cache import Cached
from aegis_cluster.http.readiness import ReadinessTracker
from aegis_cluster.http.responses import json_response
from aegis_cluster.wire.descriptions import node_from_fields
from aegis_cluster.wire.messages.records import AskMetadata

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from aegis_cluster.client.session import Session
    from aegis_cluster.http.own_node import OwnNode
    from aegis_cluster.wire.messages.records import Status

ANSWER_S: Final = 2.0
"""Seconds to wait for the node. Kubernetes waits for one second by default, so set `timeoutSeconds`
to more."""
FRESH_S: Final = 0.5


class HealthRoutes:
    """The state of one node."""

    def __init__(self, session: Session, node: OwnNode) -> None:
        self._session = session
        self._node = node
        self._keeping_up = ReadinessTracker()
        self._unhealthy = Cached(self._why_unhealthy, fresh_s=FRESH_S)
        self._unready = {
            needs_space: Cached(
                partial(self._why_unready, needs_space=needs_space), fresh_s=FRESH_S
            )
            for needs_space in (True, False)
        }

    def routes(self) -> list[DeclaredRoute]:
        handlers = {"/health": self._health, "/ready": self._ready}
        return [
            DeclaredRoute(path, {"GET": (AccessLevel.TO_ALL, each)})
            for path, each in handlers.items()
        ]

    async def _health(self, _: Request) -> Response:
        return await self._respond("healthy", self._unhealthy)

    async def _ready(self, request: Request) -> Response:
        needs_space = request.query_params.get("exclude") != "disk"
        return await self._respond("ready", self._unready[needs_space])

    async def _respond(self, word: str, against: Cached[list[str]]) -> Response:
        reasons = await against.get()
        answer = {word: not reasons, "node": self._node.id, "reasons": reasons}
        return json_response(answer, 503 if reasons else 200)

    async def _why_unhealthy(self) -> list[str]:
        cluster = self._session.cluster
        deadline = cluster.deadline_in(ANSWER_S)
        shards = await self._node.status(cluster, deadline, brief=True)
        return not_answering(shards, self._node.stuck_ms())

    async def _why_unready(self, *, needs_space: bool) -> list[str]:
        cluster = self._session.cluster
        first_shard = self._node.shards[0]
        deadline = cluster.deadline_in(ANSWER_S)
        shards = await self._node.status(cluster, deadline, brief=True)
        if silent := not_answering(shards, self._node.stuck_ms()):
            return silent
        try:
            nodes = (
                await cluster.ask(first_shard, AskMetadata(0, [], stale_ok=True), deadline)
            ).nodes
            if all(node_from_fields(fields).node != self._node.id for fields in nodes):
                return [f"Node {self._node.id} has not joined the cluster yet."]
            if reasons := not_ready(shards, len(nodes), needs_space=needs_space):
                return reasons
            await cluster.ask(
                first_shard, AskMetadata(0, []), deadline
            )  # waits until it has caught up
            return await self._why_out_of_sync(list(filter(None, shards)))
        except AegisError as error:
            return [f"This node is still starting. {error}"]

    async def _why_out_of_sync(self, shards: Sequence[Status]) -> list[str]:
        cluster = self._session.cluster
        boot_ids = tuple(shard.identity["boot_id"] for shard in shards)
        if boot_ids != self._keeping_up.boot_ids:
            self._keeping_up = ReadinessTracker(boot_ids)
        if not self._keeping_up.needs_snapshot(cluster.now()):
            return []
        await cluster.catch_up(None, cluster.deadline_in(ANSWER_S))
        heard = {self._node.id, *(node for shard in shards for node in shard.linked)}
        snapshot = await take_status_snapshot(
            cluster, cluster.deadline_in(ANSWER_S), is_down=lambda info, _: info.node not in heard
        )
        me = next((info for info in snapshot.nodes if info.node == self._node.id), None)
        if me is None:
            return [f"Node {self._node.id} is no member of the cluster."]
        found = self._keeping_up.judge(readiness_problems(snapshot, me), cluster.now())
        return [f"Not ready: {sentence}." for sentence in describe_problems(found)]


def not_answering(shards: Sequence[Status | None], stuck_ms: Sequence[int]) -> list[str]:
    """The reasons against health."""
    return [
        f"Shard {number} of this node {stuck_reason(ms) if ms else 'does not answer.'}"
        for number, (shard, ms) in enumerate(zip(shards, stuck_ms, strict=True))
        if shard is None
    ]


def not_ready(
    shards: Sequence[Status | None], nodes: int, *, needs_space: bool = True
) -> list[str]:
    """The reasons against readiness of a node whose shards all answer.

    nodes: the number of nodes in the cluster.
    needs_space: whether a full disk is a reason.
    """
    reasons: dict[str, Any] = {}
    for shard in filter(None, shards):
        heard = len(set(shard.linked) - {shard.identity["node"]}) + 1
        if 2 * heard <= nodes:
            reasons[
                f"This node hears only {heard - 1} of {nodes - 1} others, which is no majority."
            ] = 1
        for damage in shard.damaged:
            if needs_space and damage.get("about") == "disk":
                reasons[damage["why"]] = 1
    return list(reasons)
