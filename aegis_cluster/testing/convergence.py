"""Inspects the replicas of a simulated cluster after all faults: have they reached the same end?"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.testing.simulator.members import members_named

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.testing.plan import Plan
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.operations import Operations
    from aegis_cluster.testing.verdicts.history import History


def describe_replicas(nodes: Sequence[SimulatedNode]) -> list[str]:
    """A line about each replica, for a run without progress."""
    lines = []
    for node in nodes:
        for log_id, partition in node.partitions():
            replica = partition.replica
            lines.append(
                f"node {node.number} log {log_id}: {replica.role.value} term {replica.term}"
                f" log {replica.log.last_index} commit {replica.commit_index} applied"
                f" {partition.applied} quiet {replica.quiet} damaged {replica.damaged}"
                f" members {members_named(replica.membership)}"
            )
    return lines


def nothing_is_kept(operations: Operations, log_ids: Iterable[LogId]) -> bool:
    """Whether retention has deleted all records of these logs."""
    return all(
        any(
            copy.is_ready_leader and copy.log_start_offset == copy.high_watermark
            for copy in members
        )
        for members in map(operations.members, log_ids)
    )


def log_starts(history: History) -> dict[int, int]:
    """The highest log start of each partition that any client has learned."""
    starts: defaultdict[int, int] = defaultdict(int)
    known = [(gone.partition, gone.start) for gone in history.gone]
    known += [(mark.partition, mark.start) for mark in history.watermarks]
    for partition, start in known:
        starts[partition] = max(starts[partition], start)
    return starts


def flow_control_us(operations: Operations, nodes: Sequence[SimulatedNode], plan: Plan) -> int:
    """The time that the plan's small appends need for the largest backlog of a replica.

    Each append may be half empty, and wait for the syncs of a segment, the write-ahead log and a
    checkpoint. A backlog below half an append adds no time.
    """
    backlog = 0
    for log_id in operations.log_ids:
        sizes = [
            sum(segment.end for segment in partition.log.segments)
            for partition in operations.members(log_id)
        ]
        backlog = max(backlog, max(sizes, default=0) - min(sizes, default=0))
    appends = 2 * backlog // plan.raft.append_bytes_max
    return appends * 3 * max(node.traits.sync_us for node in nodes)


def replicas_agree(operations: Operations) -> bool:
    """Whether all undamaged members of each log have applied their whole logs, to the same
    index."""
    for log_id in operations.log_ids:
        ends = {
            (partition.applied, partition.log.last_index)
            for partition in operations.members(log_id)
            if not partition.replica.damaged
        }
        if len(ends) != 1 or any(applied != last for applied, last in ends):
            return False
    return True
