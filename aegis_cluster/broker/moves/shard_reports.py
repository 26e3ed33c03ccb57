"""Collects the sizes of partitions and the free space from all shards, to plan replica moves.

The rule it protects: a node counts as down only once it has missed requests for its report for a
while. A link that is only just being opened says nothing about it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.cluster.metadata import NodeState
from aegis_cluster.cluster.moves import emptied
from aegis_cluster.cluster.planner import DiskUsage
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import LogId, LogIndex, NodeId, ShardId
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.moves import AskReplicaReport, LeaderReport, ShardReplicaReport

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.wire.protocol import Reply

ANSWER_MS: Final = 2_500
DOWN_MS: Final = 1_000


@dataclass(slots=True)
class ShardReports:
    """The answers of all shards.

    empty: the leaving nodes that had no replicas when the shards were asked.
    free_bytes: for each node of which all shards answer, the bytes that it can take.
    indexes: the oldest metadata of each node that answers.
    ties: what still needs a node that leaves or is drained.
    is_sure: each shard has answered, or is known to be down.
    """

    empty: list[NodeId] = field(default_factory=list)
    led: dict[LogId, LeaderReport] = field(default_factory=dict)
    free_bytes: dict[NodeId, int] = field(default_factory=dict)
    indexes: dict[NodeId, LogIndex] = field(default_factory=dict)
    ties: dict[NodeId, list[str]] = field(default_factory=dict)
    is_sure: bool = True

    @property
    def usage(self) -> DiskUsage:
        return DiskUsage({log_id: led.size for log_id, led in self.led.items()}, self.free_bytes)

    def add(self, node: NodeId, held: ShardReplicaReport) -> None:
        self.led |= {led.log: led for chunk in held.led for led in chunk}
        self.free_bytes[node] = min(held.free_bytes, self.free_bytes.get(node, held.free_bytes))
        self.indexes[node] = LogIndex(min(held.index, self.indexes.get(node, held.index)))
        for tie in held.ties:
            self.ties.setdefault(tie.node, []).append(tie.what)


class ReportCollector:
    """Collects the reports of all shards, for the controller."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._silent_since_ms: dict[PeerKey, int] = {}

    def ask(self, logs: list[LogId] | None, done: Callable[[ShardReports], None]) -> None:
        """Ask about these logs, or with None about all."""
        env = self._env
        table = self._env.metadata
        drained = [
            node for node in sorted(table.states) if table.states[node] is NodeState.DRAINING
        ]
        empty = emptied(table)  # only these, because finding a member scans all replicas
        keys = [
            PeerKey(node, ShardId(shard))
            for node, info in sorted(table.nodes.items())
            for shard in range(info.shards)
        ]
        reports = ShardReports(empty)
        waiting = set(keys)
        silent = set[NodeId]()

        def answered(key: PeerKey, reply: Reply | AegisError) -> None:
            try:
                if isinstance(reply, AegisError):
                    raise reply
                reports.add(key.node, read(ShardReplicaReport, reply.fields))
                self._silent_since_ms.pop(key, None)
            except AegisError:
                silent.add(key.node)
                since_ms = self._silent_since_ms.setdefault(key, env.now_ms)
                reports.is_sure &= env.now_ms - since_ms >= DOWN_MS
            waiting.remove(key)
            if not waiting:
                reports.free_bytes = {
                    n: free_bytes for n, free_bytes in reports.free_bytes.items() if n not in silent
                }
                done(reports)

        if not keys:
            done(ShardReports(is_sure=False))
        request = AskReplicaReport(logs, empty, drained)
        for key in keys:
            env.call(key, request, partial(answered, key), wait_ms=ANSWER_MS)
