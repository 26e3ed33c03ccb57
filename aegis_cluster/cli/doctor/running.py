"""The checks of `aegis doctor` for running nodes, from what their shards report.

The area "doors" covers access: keys and listeners.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cli.doctor.checks import Check, check_diagnostics, skew
from aegis_cluster.client.admin.status import ask_shard
from aegis_cluster.errors import AegisError
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.wire.messages.records import REMOTE_PROBLEM
from aegis_cluster.wire.messages.users import AskKeys

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.records import Status

ANSWER_S: Final = 3.0
_OPEN: Final = "Open the node's ports in the firewall, and compare `host` and the keys in its file."
_ONLY_HERE: Final = (
    "Open its ports for this machine in the firewall, and compare the keys. `aegis cluster status`"
    " says if a shard is stuck."
)


async def check_nodes(
    cluster: ClusterClient, infos: Sequence[NodeInfo], deadline: float
) -> dict[str, list[Check]]:
    """Return the checks of each node, by its name."""
    nodes = [_Node(cluster, info, deadline) for info in infos]
    await asyncio.gather(*(node.ask() for node in nodes))
    alive = {node.info.node: node.info.name for node in nodes if node.shards}
    for node in nodes:
        if node.shards:
            linked = {node.info.node, *node.shards[0].linked}
            if missing := [name for number, name in alive.items() if number not in linked]:
                what = f"It has no link to {join_names(missing)}, though that runs."
                node.checks.append(Check("ports", "problem", "no_link", what, _OPEN))
        elif others := [other.info.name for other in nodes if other.has_link_to(node.info)]:
            what = f"This machine gets no answer from it, but {join_names(others)} can reach it."
            node.checks = [Check("ports", "problem", "no_answer", what, _ONLY_HERE)]
    return {node.info.name: node.checks for node in nodes}


def _check_remote_storage(location: str | None, problems: Sequence[dict[str, Any]]) -> list[Check]:
    texts = dict.fromkeys(row["why"] for row in problems if row.get("about") == REMOTE_PROBLEM)
    if location and not texts:
        return [Check("disk", "ok", "remote_storage_works", f"Remote storage {location} works.")]
    do = "Restore the store, or this node's access to it. The disks fill while uploads fail."
    return [Check("disk", "problem", "remote_storage", text, do) for text in texts]


class _Node:
    def __init__(self, cluster: ClusterClient, info: NodeInfo, deadline: float) -> None:
        self._deadline = deadline
        self._cluster = cluster
        self.info = info
        self.shards: list[Status] = []
        self.checks: list[Check] = []

    def has_link_to(self, other: NodeInfo) -> bool:
        return any(other.node in shard.linked for shard in self.shards)

    async def ask(self) -> None:
        cluster = self._cluster
        info = self.info
        routes = self._cluster.metadata.routes
        ways = (routes.control, routes.data)
        endpoints = [way(info, shard) for shard in range(info.shards) for way in ways]
        deadline = min(self._deadline, cluster.deadline(ANSWER_S))
        answers = await asyncio.gather(*(ask_shard(cluster, at, deadline) for at in endpoints))
        self.shards = list(filter(None, answers))
        silent = [at for at, answer in zip(endpoints, answers, strict=True) if answer is None]
        if silent:
            what = (
                f"It does not answer at {join_names(at.removeprefix('tcp://') for at in silent)}."
            )
            do = _OPEN if self.shards else f"Start it. If it runs: {_OPEN}"
            self.checks.append(Check("ports", "problem", "no_answer", what, do))
        else:
            self.checks.append(Check("ports", "ok", "ports_answer", "All its shards answer."))
        if self.shards:
            endpoint = next(at for at in endpoints if at not in silent)
            await self._judge(endpoint)
            await self._check_client_keys(endpoint)

    async def _check_client_keys(self, endpoint: str) -> None:
        with suppress(AegisError):  # the node is older, or has not reported its diagnostics either
            keys = (await self._cluster.ask(endpoint, AskKeys(None), self._deadline)).keys
            do = "Delete the file among the node's clients, unless that is meant."
            warnings = [key.warning for key in keys if key.warning]
            self.checks += [
                Check("doors", "warning", "key_doubtful", warning, do) for warning in warnings
            ]

    async def _judge(self, endpoint: str) -> None:
        """Ask again, on a link that is open, so that the clocks can be compared."""
        before_ms = time.time_ns() // 1_000_000
        shard = await ask_shard(self._cluster, endpoint, self._deadline)
        after_ms = time.time_ns() // 1_000_000
        diagnostics = shard and shard.identity.get("machine")
        if not shard or not diagnostics:
            what = "It has not said what its machine is like."
            do = "Upgrade it, or run `aegis doctor` on its machine while it is stopped."
            self.checks.append(Check("limits", "warning", "no_facts", what, do))
            return
        damages = [damage for each in self.shards for damage in each.damaged]
        diagnostics["is_full"] = any(damage.get("about") == "disk" for damage in damages)
        diagnostics["admits_anonymous"] = shard.identity.get("admits_anonymous", True)
        self.checks += check_diagnostics(
            diagnostics, max(len(each.replicas) for each in self.shards)
        )
        self.checks += _check_remote_storage(shard.identity.get("remote_storage"), damages)
        wall_ms = diagnostics["wall_ms"]
        self.checks.append(skew(wall_ms - min(max(wall_ms, before_ms), after_ms)))
