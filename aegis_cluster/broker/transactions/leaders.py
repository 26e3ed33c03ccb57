"""Our best guess at who leads a log. A wrong guess is corrected by the reply."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import LogId, LogIndex, NodeId

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.errors import AegisError


class LeaderCache:
    """Remembers which node leads each log, by the replies so far."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders: dict[LogId, NodeId] = {}
        self._failures: defaultdict[LogId, int] = defaultdict(int)
        self._metadata_index = LogIndex(0)

    def of(self, log: LogId) -> PeerKey | None:
        """Return the shard to ask: the leader if it is known, or else the next replica.

        Returns None if the log is unknown.
        """
        env = self._env
        replicas = env.replicas_of(log)
        if not replicas:
            return None
        here = env.partitions.get(log)
        leader = None if here is None else here.replica.connected_leader
        if leader is not None:
            node = leader.node
        elif log in self._leaders:
            node = self._leaders[log]
        else:
            node = replicas[self._failures[log] % len(replicas)].node
        return env.shard_of(node, log)

    def failed(self, log: LogId, error: AegisError) -> None:
        """Note that the node did not answer or does not lead, so that another one is asked."""
        self._forget_deleted()
        leader = error.details.get("leader") if isinstance(error, NotLeader) else None
        if isinstance(leader, int) and leader > 0:
            self._leaders[log] = NodeId(leader)
            return
        self._leaders.pop(log, None)
        self._failures[log] += 1

    def _forget_deleted(self) -> None:
        env = self._env
        if self._metadata_index != env.metadata.index:
            self._metadata_index = env.metadata.index
            for known in (self._leaders, self._failures):
                for log in [log for log in known if not env.replicas_of(log)]:
                    del known[log]
