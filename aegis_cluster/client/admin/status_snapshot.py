"""The state of every partition, from the reports of all shards.

The rule it protects: nothing is guessed. An idle leader notices late that it has lost a follower or
its majority, so only replicas that answer count, and without a leader the offsets are unknown. But
a node that does not answer this client may serve all others. It counts if they have links to it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.ids import METADATA_LOG

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, NodeId
    from aegis_cluster.wire.descriptions import NodeInfo, TopicInfo
    from aegis_cluster.wire.messages.records import ReplicaReport, Status

REASONS: Final = {
    "silent": "does not answer",
    "damaged": "has a damaged replica, which is rebuilt",
    "disk_full": "has a full disk",
    "no_link": "has no link from the leader",
    "joining": "is becoming a member",
    "snapshot": "copies a snapshot",
    "behind": "catches up",
}
UNDER_WAY_MAX: Final = 100
"""The log entries that a replica may lack for a moment."""


def keeping_up(leader: ReplicaReport, committed_before: int) -> list[NodeId]:
    """The nodes in sync, by a leader's report. Each write is committed before the slowest replica
    has it, so that only counts as behind if it still lacks one at the next look."""
    allowed = min(leader.commit_index - committed_before, UNDER_WAY_MAX)
    lagging = leader.lagging or ()
    close = (node for node, why, frames in lagging if why == "behind" and frames <= allowed)
    return sorted({*leader.in_sync, *close})


class OffsetBounds(NamedTuple):
    """The offsets that a partition has.

    records_end: the offset after the last record, if only markers or aborted records follow.
    """

    start: int
    end: int
    records_end: int | None = None

    def lag(self, position: int) -> int:
        """The number of offsets that a reader at this position still has to pass."""
        position = max(position, self.start)
        last = self.end if self.records_end is None else self.records_end
        return self.end - position if position < last else 0


class OutOfSync(NamedTuple):
    """A replica that is behind.

    reason: a key of `REASONS`.
    frames: how many log entries it lacks, if known.
    """

    node: NodeId
    reason: str
    frames: int | None


class PartitionStatus(NamedTuple):
    """One partition.

    report: that of its leader; None if it has none, or if only its followers have named it
        (`followed`).
    unreached: the replicas that only other nodes reach, unless they are known to be behind.
    """

    log: LogId
    replicas: Sequence[NodeId]
    report: ReplicaReport | None = None
    in_sync: Sequence[NodeId] = ()
    out_of_sync: Sequence[OutOfSync] = ()
    unreached: Sequence[NodeId] = ()
    followed: NodeId | None = None

    @property
    def leader(self) -> NodeId | None:
        return self.report.leader if self.report else self.followed

    @property
    def bounds(self) -> OffsetBounds | None:
        leader_report = self.report
        return (
            OffsetBounds(
                leader_report.log_start, leader_report.high_watermark, leader_report.records_end
            )
            if leader_report
            else None
        )

    @property
    def is_under_replicated(self) -> bool:
        """During a move, the replica that leaves stands in for its successor."""
        return len({*self.in_sync, *self.unreached}) < len(self.replicas)


class StatusSnapshot:
    """A cluster at one moment.

    nodes: the status of each shard; None for one that does not answer.
    infos: the topics that the shards were asked about.
    waiting: for each node in whose place one with an empty disk waits, the reason that it gives.
    """

    def __init__(
        self,
        nodes: Mapping[NodeInfo, Sequence[Status | None]],
        infos: Mapping[str, TopicInfo],
        waiting: Mapping[NodeId, str] | None = None,
    ) -> None:
        self.waiting = waiting or {}
        self.nodes = nodes
        self.infos = infos
        self.names = {info.node: info.name for info in nodes}
        self._shards = {info.node: shards for info, shards in nodes.items()}
        answers = [(n, shard) for n, shards in self._shards.items() for shard in shards if shard]
        self._newest = sorted(
            (shard for _, shard in answers),
            key=lambda status: -status.identity.get("metadata_index", 0),
        )
        self.identity: Mapping[str, Any] = self._newest[0].identity if answers else {}
        """The report of the shard with the newest metadata on itself and the cluster."""
        # A "group" is the id of a Raft log; "about" names what is damaged, if not the replica.
        self._damages = {(n, t["group"], t.get("about")) for n, s in answers for t in s.damaged}
        self._reports: dict[LogId, dict[NodeId, ReplicaReport]] = {}
        for node, shard in answers:
            for report in shard.replicas:
                self._reports.setdefault(report.group, {})[node] = report
        self.reached_by = {
            node: sorted({other for other, shard in answers if node in shard.linked})
            for node, shards in self._shards.items()
            if not any(shards)
        }
        """For each node that does not answer at all, the nodes that have a link to it."""

    def name_of(self, node: NodeId) -> str:
        return self.names.get(node, f"node {node}")

    @property
    def unstarted(self) -> list[str]:
        """The names of the initial members that have never started, by the newest metadata."""
        index = self.identity.get("metadata_index")
        named: dict[NodeId, str] = {}
        for shard in self._newest:
            if shard.identity.get("metadata_index") == index:
                named |= dict(shard.identity.get("unstarted", ()))
        return [name for node, name in sorted(named.items()) if node not in self.names]

    @cached_property
    def topics(self) -> dict[str, list[PartitionStatus]]:
        return {
            name: [self.partition(p.log_id, [n for n, _ in p.replicas]) for p in info.partitions]
            for name, info in sorted(self.infos.items())
        }

    @cached_property
    def bounds(self) -> dict[str, list[OffsetBounds | None]]:
        return {name: [row.bounds for row in rows] for name, rows in self.topics.items()}

    @cached_property
    def hidden(self) -> list[PartitionStatus]:
        """The partitions whose names the user may not see, unless their state is `unknown`."""
        rows = next((shard.hidden for shard in self._newest if shard.hidden is not None), ())
        return [] if self.unknown else [self.partition(*row) for row in rows]

    @property
    def unknown(self) -> str | None:
        """Why a snapshot of all topics may lack partitions."""
        reported = [shard.hidden for shard in self._newest]
        # "rules" is the cluster's ACL mode.
        if self.identity.get("rules") != "enforce" or None not in reported or [] in reported:
            return None
        return "nodes of release 0.3 do not report on topics that this user may not describe"

    @property
    def metadata(self) -> PartitionStatus:
        """The log of the metadata, whose leader is the controller and whose nodes are "keepers"."""
        reports = self._reports.get(METADATA_LOG, {}).values()
        best = max(
            reports, key=lambda r: (r.term, r.role == "leader", r.commit_index), default=None
        )
        voters = (best.voters if best else None) or self.identity.get("keepers") or []
        found = self.partition(METADATA_LOG, voters)
        return found._replace(in_sync=[node for node in found.in_sync if node in voters])

    def partition(self, log: LogId, replicas: Sequence[NodeId]) -> PartitionStatus:
        heard = self._reports.get(log, {})
        leaders = (report for report in heard.values() if report.role == "leader")
        leader_report = max(leaders, key=lambda report: report.term, default=None)
        if leader_report is None:
            return self._by_followers(log, replicas)
        linked = {node for node, by in self.reached_by.items() if leader_report.leader in by}
        if 2 * len({*heard, *linked}.intersection(leader_report.voters)) <= len(
            leader_report.voters
        ):
            return self._by_followers(log, replicas)
        in_sync = [node for node in leader_report.in_sync if node in heard or node in linked]
        in_sync = [node for node in in_sync if not self._votes_as_another(node, leader_report)]
        behind = [self._why_behind(node, leader_report) for node in replicas if node not in in_sync]
        return PartitionStatus(
            log, replicas, leader_report, in_sync, behind, sorted(linked & {*in_sync})
        )

    def _votes_as_another(self, node: NodeId, leader_report: ReplicaReport) -> bool:
        """Whether the leader still counts an earlier disk of this node."""
        shard = next(filter(None, self._shards.get(node, ())), None)
        incarnation = shard and shard.identity.get("incarnation")
        voters = zip(leader_report.voters, leader_report.incarnations, strict=False)
        return bool(incarnation) and any(
            voter == node and disk != incarnation for voter, disk in voters
        )

    def _by_followers(self, log: LogId, replicas: Sequence[NodeId]) -> PartitionStatus:
        """A partition whose leader has not answered. It has one if a majority follows that."""
        heard = self._reports.get(log, {})
        newest = max(heard.values(), key=lambda report: (report.term, report.leader), default=None)
        if newest is None:
            return PartitionStatus(log, replicas)
        leader = newest.leader
        voters = newest.voters
        followers = {
            node: report.commit_index
            for node, report in heard.items()
            if (report.term, report.leader) == (newest.term, leader)
            and node in self.reached_by.get(leader, ())
        }
        if not followers or 2 * len({leader, *followers}.intersection(voters)) <= len(voters):
            return PartitionStatus(log, replicas)
        enough = max(followers.values()) - UNDER_WAY_MAX
        in_sync = sorted({leader, *(node for node, index in followers.items() if index >= enough)})
        unreached = [node for node in replicas if self.reached_by.get(node)]
        behind = [
            OutOfSync(node, "behind" if node in heard else "silent", None)
            for node in replicas
            if node not in in_sync and node not in unreached
        ]
        return PartitionStatus(log, replicas, None, in_sync, behind, unreached, leader)

    def _why_behind(self, node: NodeId, leader_report: ReplicaReport) -> OutOfSync:
        lag_rows = (row[1:] for row in leader_report.lagging or () if row[0] == node)
        reason, frames = next(lag_rows, ("joining", None))
        shards = self._shards.get(node)
        is_linked = leader_report.leader in self.reached_by.get(node, ())
        if not is_linked and (not shards or shards[leader_report.group % len(shards)] is None):
            reason = "silent"
        elif (node, METADATA_LOG, "disk") in self._damages:
            reason = "disk_full"
        elif (node, leader_report.group, None) in self._damages:
            reason = "damaged"
        return OutOfSync(node, reason if reason in REASONS else "behind", frames)
