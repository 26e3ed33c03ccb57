"""The check whether a restarted node has caught up, so that the next one may be restarted.

The idea: during writes, even a healthy replica lags for moments. So a partition counts as caught up
once the node was seen in sync in it.

The rule it protects: silence does not end the wait. A partition is only ignored if so many of its
nodes are known to be stopped that it can have no leader.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any


class CatchUpTracker:
    """The partitions in which one node was seen in sync since its start."""

    def __init__(self, name: str, stopped: Collection[str] = ()) -> None:
        self._name = name
        self._stopped = stopped
        self._done: set[str] = set()

    def missing(self, view: Mapping[str, Any]) -> list[str]:
        """Return the partitions in which the node was not yet seen in sync.

        view: the output of `aegis cluster status --json`.
        """
        alive = {node["name"] for node in view["nodes"] if node["alive"]}
        # Hidden topics are those that this user may not see; `group` is the Raft group's id.
        partitions = {
            f"{topic['name']}/{row['partition']}": row
            for topic in view["topics"]
            for row in topic["partitions"]
        } | {f"log {row['group']} of a hidden topic": row for row in view.get("hidden", ())}
        if "metadata" in view:  # without it, the list of topics may be old
            partitions["the metadata"] = view["metadata"]
        behind = [view["unknown"]] if view.get("unknown") else []
        if self._name not in alive:
            behind.append("it does not answer")
        for key, partition in partitions.items():
            replicas = set(partition["replicas"])
            has_majority = 2 * len(replicas.difference(self._stopped)) > len(replicas)
            if self._name in partition["in_sync"]:
                self._done.add(key)
            elif key not in self._done and self._name in replicas and has_majority:
                behind.append(key)
        return behind
