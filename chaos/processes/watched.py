"""A cluster as seen from outside: who leads, and what is not whole.

The idea: only the nodes' answers are used, so it does not matter who has started them.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.admin.status import cluster_status, shard_status
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import ShardId
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from chaos.keys import link_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from aegis_cluster.node.local_cluster.node_files import LocalNode

POLL_S: Final = 0.1
REPLICAS: Final = 3
STATUS_S: Final = 3.0
"""The time that nodes have to answer."""


class Watched:
    """The nodes of one cluster, by name."""

    def __init__(self, nodes: Iterable[LocalNode]) -> None:
        self.nodes = {node.name: node for node in nodes}

    @property
    def bootstrap(self) -> str:
        return bootstrap_of(list(self.nodes.values()))

    def data(self, name: str) -> Path:
        return self.nodes[name].config.data

    def status(self, timeout: float = STATUS_S) -> dict[str, Any] | None:
        """The status in the shape of `aegis cluster status --json`; None if no node answers."""
        try:
            return asyncio.run(cluster_status(self.bootstrap, timeout, keys=link_keys()))
        except AegisError:
            return None

    def leader(self, topic: str, partition: int) -> str | None:
        """The name of the node that leads a partition; None if there is no leader."""
        for found in _topics(self.status(), topic):
            leader = found["partitions"][partition]["leader"]
            return None if leader is None else str(leader)
        return None

    def unhealthy(self, topic: str | None = None) -> list[str]:
        """Sentences about dead or damaged nodes, and about partitions without a leader or with late
        replicas.

        topic: check its partitions, too.
        """
        view = self.status()
        if view is None:
            return ["no node answers"]
        found = [f"{node['name']} does not serve" for node in view["nodes"] if not node["alive"]]
        if len(view["nodes"]) < len(self.nodes):
            found.append("not all nodes are registered")
        for node in view["nodes"]:
            for shard in node["shards"]:
                found += [f"{node['name']}: {damage['why']}" for damage in shard.get("damaged", ())]
        for described in _topics(view, topic):
            found += _partition_problems(described)
        return found or asyncio.run(self._strangers())

    async def _strangers(self) -> list[str]:
        """Find groups with a voter that is no present member, or with too few. After a disk was
        wiped, its node is a new member; until it replaces the old one, the group can lose fewer
        nodes."""
        keys = link_keys()
        try:
            shards = [
                await shard_status(
                    node.config.control_endpoint(ShardId(shard)), STATUS_S, keys=keys
                )
                for node in self.nodes.values()
                for shard in range(node.config.shards)
            ]
        except AegisError as error:
            return [str(error)]
        members = {shard["identity"]["incarnation"] for shard in shards}
        return [
            f"{replica['topic']}/{replica['partition']} has other voters than the present nodes"
            for shard in shards
            for replica in shard["replicas"]
            if replica["role"] == "leader" and not _are_enough(replica["incarnations"], members)
        ]

    def wait_whole(
        self,
        topic: str | None = None,
        *,
        seconds: float,
        notify: Callable[[str], None] | None = None,
    ) -> list[str]:
        """Return as soon as nothing is wrong, or the remaining problems at the deadline.

        notify: called with the first problem whenever it changes.
        """
        return wait_for(lambda: self.unhealthy(topic), seconds, notify)


def wait_for(
    unhealthy: Callable[[], list[str]], seconds: float, notify: Callable[[str], None] | None = None
) -> list[str]:
    """Call `unhealthy` until it returns nothing or the deadline passes; return its last answer."""
    deadline = time.monotonic() + seconds
    reported = ""
    while (found := unhealthy()) and time.monotonic() < deadline:
        if notify is not None and found[0] != reported:
            reported = found[0]
            notify(f"not whole: {reported}")
        time.sleep(POLL_S)
    return found


def _are_enough(voters: Sequence[str], members: set[str]) -> bool:
    return members.issuperset(voters) and len(voters) >= min(REPLICAS, len(members))


def _topics(view: dict[str, Any] | None, topic: str | None) -> list[dict[str, Any]]:
    return (
        []
        if view is None
        else [described for described in view["topics"] if described["name"] == topic]
    )


def _partition_problems(topic: dict[str, Any]) -> list[str]:
    found = []
    for partition in topic["partitions"]:
        place = f"{topic['name']}/{partition['partition']}"
        if partition["leader"] is None:
            found.append(f"{place} has no leader")
        elif set(partition["in_sync"]) != set(partition["replicas"]):
            found.append(
                f"{place}: of {partition['replicas']} only {partition['in_sync']} are in sync"
            )
    return found
