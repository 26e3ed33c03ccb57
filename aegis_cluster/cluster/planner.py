"""Plans which replicas move where, as a pure function of the metadata and the nodes' reports.

The idea: nodes that leave are emptied first. A rebalance then separates replicas that share a rack,
spreads each topic over the nodes, evens out bytes, then the number of the partitions that are
almost empty, and at last the preferred leaders, which moves no data: those of each topic, then all.
No stage undoes an earlier one, and totals count as even within a tenth of the mean, so a second
plan is empty.

The rule it protects: no move puts a partition on fewer racks for the sake of balance, and no move
goes to a node that is down or lacks the space.
"""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cluster.leveling import Shift, leveling_path
from aegis_cluster.cluster.metadata import NodeState
from aegis_cluster.cluster.placement import rack_of
from aegis_cluster.limits import KIB

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import LogId, Member, NodeId
    from aegis_cluster.wire.descriptions import TopicInfo

TOLERANCE: Final = 0.1
"""Two nodes are even if they differ by no more than this share of the mean."""
SMALL_BYTES: Final = 16 * KIB
SMALL_SHARE: Final = 0.05
"""A partition counts as empty below `SMALL_BYTES`, or below this share of the mean size."""
NEAR: Final = 2
"""So many partitions on either side of the ideal size are as good as it."""


class DiskUsage(NamedTuple):
    """The sizes of logs and the free space of nodes, which the metadata does not have.

    sizes: of the logs that have a leader.
    free_bytes: the bytes that each node which answers can still take.
    """

    sizes: Mapping[LogId, int]
    free_bytes: Mapping[NodeId, int]


class MoveStep(NamedTuple):
    """The move of one partition."""

    log_id: LogId
    before: tuple[Member, ...]
    after: tuple[Member, ...]
    size: int

    @property
    def receivers(self) -> list[NodeId]:
        return [member.node for member in self.after if member not in self.before]


class MovePlan(NamedTuple):
    """A plan of moves.

    blocked: the logs that have to leave a node and cannot, each with the reason.
    leaderless: those of them that lack a leader.
    """

    steps: list[MoveStep]
    blocked: dict[LogId, str]
    leaderless: set[LogId]


def plan(table: MetadataTable, usage: DiskUsage) -> MovePlan:
    """Return the moves that the states of the nodes, and a rebalance, ask for."""
    steps: list[MoveStep] = []
    blocked: dict[LogId, str] = {}
    free_bytes = dict(usage.free_bytes)
    # Internal topics are planned separately, or a node's share could consist only of them.
    for are_internal in (False, True):
        topics = [t for t in table.topics.values() if (t.role.replicas != "user") == are_internal]
        logs = {p.log_id: p.replicas for topic in topics for p in topic.partitions}
        layout = _Layout(table, topics, usage.sizes, free_bytes)
        blocked |= layout.evacuate(may_shrink=are_internal)
        if table.is_rebalancing:
            layout.rebalance()
        steps += [
            MoveStep(log_id, before, after, usage.sizes.get(log_id, 0))
            for log_id, before in logs.items()
            if (after := tuple(layout.replicas[log_id])) != before
        ]
    return MovePlan(steps, blocked, blocked.keys() - usage.sizes.keys())


class _TopicLoad(NamedTuple):
    """The logs of a topic, and how many of them each node holds and leads."""

    logs: list[LogId]
    replica_counts: Counter[NodeId]
    leads: Counter[NodeId]


class _Layout:
    """The replicas of some logs as they will be, and what each node has of them."""

    def __init__(
        self,
        table: MetadataTable,
        topics: list[TopicInfo],
        sizes: Mapping[LogId, int],
        free_bytes: dict[NodeId, int],
    ) -> None:
        logs = {p.log_id: p.replicas for topic in topics for p in topic.partitions}
        self._topics = [
            _TopicLoad([partition.log_id for partition in topic.partitions], Counter(), Counter())
            for topic in topics
        ]
        self._topic_of = {log_id: topic for topic in self._topics for log_id in topic.logs}
        self.replicas = {log_id: list(members) for log_id, members in logs.items()}
        self._table = table
        self._sizes = sizes
        self._free_bytes = free_bytes
        self._racks = {node: rack_of(table, node) for node in table.nodes}
        self._members = {info.node: info.member for info in table.hosting_nodes()}
        self._balanced_nodes = [
            node for node in self._members if node in free_bytes and table.may_lead(node)
        ]
        """The nodes that take part in a rebalance."""
        mean = sum(sizes.get(log_id, 0) for log_id in logs) / max(1, len(logs))
        small = max(SMALL_BYTES, SMALL_SHARE * mean)
        # A log's weight is its size, or 0 if the log counts as empty.
        self._weights = {
            log_id: size if (size := sizes.get(log_id, 0)) >= small else 0 for log_id in logs
        }
        self._bytes: Counter[NodeId] = Counter()
        self._counts: Counter[NodeId] = Counter()
        self._empties: Counter[NodeId] = Counter()
        """The replicas without a weight."""
        self._moved: Counter[LogId] = Counter()
        self._leads: Counter[NodeId] = Counter()
        self._held: dict[NodeId, set[LogId]] = {node: set() for node in table.nodes}
        for log_id, members in logs.items():
            self._count_leader(log_id, 1)
            for member in members:
                self._count(log_id, member.node, 1)

    # ---- changes

    def _count(self, log_id: LogId, node: NodeId, change: int) -> None:
        self._bytes[node] += change * self._weights[log_id]
        self._counts[node] += change
        self._topic_of[log_id].replica_counts[node] += change
        self._empties[node] += 0 if self._weights[log_id] else change
        held = self._held.setdefault(node, set())
        if change > 0:
            held.add(log_id)
        else:
            held.discard(log_id)

    def _count_leader(self, log_id: LogId, change: int) -> None:
        node = self.replicas[log_id][0].node
        self._leads[node] += change
        self._topic_of[log_id].leads[node] += change

    def _move(self, log_id: LogId, source: NodeId, target: NodeId | None) -> None:
        """Move a replica, or without a target drop it."""
        members = self.replicas[log_id]
        self._count_leader(log_id, -1)
        at = self._nodes_of(log_id).index(source)
        members[at : at + 1] = [] if target is None else [self._members[target]]
        self._count_leader(log_id, 1)
        self._count(log_id, source, -1)
        self._moved[log_id] += 1
        if target is not None:
            self._count(log_id, target, 1)
            self._free_bytes[target] -= self._sizes[log_id]

    def _prefer(self, log_id: LogId, node: NodeId) -> None:
        members = self.replicas[log_id]
        self._count_leader(log_id, -1)
        members.insert(0, members.pop(self._nodes_of(log_id).index(node)))
        self._count_leader(log_id, 1)

    # ---- what is allowed

    def _nodes_of(self, log_id: LogId) -> list[NodeId]:
        return [member.node for member in self.replicas[log_id]]

    def _fits(self, log_id: LogId, node: NodeId) -> bool:
        return (
            log_id not in self._held[node] and self._free_bytes.get(node, 0) > self._sizes[log_id]
        )

    def _rack_count(self, log_id: LogId, source: NodeId, node: NodeId) -> int:
        """Count the replicas in the rack of `node`, apart from the one on `source`."""
        racks = self._racks
        others = (other for other in self._nodes_of(log_id) if other != source)
        return sum(racks.get(other) == racks[node] for other in others)

    def _may_move(self, log_id: LogId, source: NodeId, target: NodeId) -> bool:
        return (
            log_id in self._held[source]
            and self._fits(log_id, target)
            and self._rack_count(log_id, source, target) <= self._rack_count(log_id, source, source)
        )

    def _stays_spread(self, log_id: LogId, source: NodeId, target: NodeId) -> bool:
        """Whether the move of a replica leaves its topic at least as even."""
        replica_counts = self._topic_of[log_id].replica_counts
        return replica_counts[source] > replica_counts[target]

    def _with_leader(self, logs: Iterable[LogId]) -> list[LogId]:
        """Return the logs that have a leader to copy from."""
        return [log_id for log_id in logs if log_id in self._sizes]

    def _movable(self, node: NodeId) -> list[LogId]:
        return self._with_leader(sorted(self._held[node]))

    def _best(self, log_id: LogId, source: NodeId, nodes: Iterable[NodeId]) -> NodeId | None:
        """Return the node that should get the replica of `source`; None if it fits nowhere."""
        had_it = {member.node for member in self._table.moves.get(log_id, ())}
        return min(
            (node for node in nodes if self._fits(log_id, node)),
            key=lambda node: (
                self._rack_count(log_id, source, node),
                not self._table.may_lead(node),
                node not in had_it,
                self._topic_of[log_id].replica_counts[node],
                (self._bytes if self._weights[log_id] else self._empties)[node],
                self._counts[node],
            ),
            default=None,
        )

    # ---- nodes that leave

    def evacuate(self, *, may_shrink: bool) -> dict[LogId, str]:
        """Empty the nodes that leave, and return the logs that have to stay.

        may_shrink: a replica is dropped if all other nodes have the partition already.
        """
        blocked: dict[LogId, str] = {}
        for node, state in sorted(self._table.states.items()):
            logs = self._held.get(node, ()) if state is NodeState.LEAVING else ()
            for log_id in sorted(logs, key=lambda log_id: (-self._weights[log_id], log_id)):
                if why := self._leave(log_id, node, may_shrink=may_shrink):
                    blocked[log_id] = why
        if self._balanced_nodes:
            for topic in self._topics:
                if moved := [log_id for log_id in topic.logs if self._moved[log_id]]:
                    self._spread_leaders(topic, moved)
        return blocked

    def _leave(self, log_id: LogId, node: NodeId, *, may_shrink: bool) -> str:
        if log_id not in self._sizes:
            return "it has no leader"
        nodes = self._nodes_of(log_id)
        free = [other for other in self._members if other not in nodes]
        target = self._best(log_id, node, free)
        if target is None and (free or not may_shrink or len(nodes) == 1):
            return self._why_not(free)
        self._move(log_id, node, target)
        able = [other for other in self._nodes_of(log_id) if other in self._balanced_nodes]
        if nodes[0] == node and able:
            self._count_leader(log_id, -1)
            leader = min(able, key=lambda n: (self._topic_of[log_id].leads[n], self._leads[n]))
            self._count_leader(log_id, 1)
            self._prefer(log_id, leader)
        return ""

    def _why_not(self, free: list[NodeId]) -> str:
        reasons = [
            f"{self._table.nodes[node].name} "
            + ("lacks the room" if node in self._free_bytes else "does not answer")
            for node in free[:5]
        ]
        return f"no node can take it: {', '.join(reasons) or 'all others have it already'}"

    # ---- balance

    def rebalance(self) -> None:
        if len(self._balanced_nodes) < 2:
            return
        self._separate_racks()
        moves = -1
        while moves < (moves := self._moved.total()):  # one move may allow another
            for topic in self._topics:
                self._level(
                    topic.replica_counts, partial(self._of_topic, topic), self._shift_replica, 1
                )
            for shift in (self._shift_bytes, self._swap_bytes):
                self._level(self._bytes, partial(self._weighted, heavy=True), shift)
            for load in (self._empties, self._counts):
                self._level(load, partial(self._weighted, heavy=False), self._shift_empty)
        logs = self._with_leader(self.replicas)
        for topic in self._topics:
            self._spread_leaders(topic, self._with_leader(topic.logs))
        self._level(self._leads, partial(self._led_by, logs), self._shift_leader)
        while path := self._path_for_totals(logs):
            self._pass_on(path)

    def _separate_racks(self) -> None:
        for node in sorted(self._balanced_nodes, key=lambda node: -self._bytes[node]):
            for log_id in self._movable(node):
                rack_count = self._rack_count(log_id, node, node)
                target = self._best(log_id, node, self._balanced_nodes) if rack_count else None
                if target is not None and self._rack_count(log_id, node, target) < rack_count:
                    self._move(log_id, node, target)

    def _level(
        self,
        load: Counter[NodeId],
        candidates_of: Callable[[NodeId], list[LogId]],
        shift: Callable[[list[LogId], NodeId, NodeId], bool],
        slack: float = 0,
    ) -> None:
        """Shift load from the fullest nodes to the emptiest, while that makes them more even.

        shift: does it once, and takes out of the candidates what it has tried.
        slack: the difference that counts as even, unless it is the usual share.
        """
        slack = slack or self._slack(load)
        has_shifted = any(self._uneven(load, slack))
        slack = max(1, slack / 3)  # so that the next write does not make them uneven again
        while has_shifted:
            has_shifted = False
            candidates: dict[tuple[NodeId, NodeId], list[LogId]] = {}
            spent: set[tuple[NodeId, NodeId]] = set()
            while pair := next((p for p in self._uneven(load, slack) if p not in spent), None):
                if pair not in candidates:
                    candidates[pair] = candidates_of(pair[0])
                if shift(candidates[pair], *pair):
                    has_shifted = True
                else:
                    spent.add(pair)

    def _slack(self, load: Counter[NodeId]) -> float:
        return max(1, TOLERANCE * self._mean(load))

    def _mean(self, load: Counter[NodeId]) -> float:
        return sum(load[node] for node in self._balanced_nodes) / len(self._balanced_nodes)

    def _uneven(self, load: Counter[NodeId], slack: float) -> Iterator[tuple[NodeId, NodeId]]:
        ranked = sorted(
            self._balanced_nodes, key=lambda n: (load[n], self._bytes[n], self._counts[n])
        )
        for full in reversed(ranked):
            for empty in ranked:
                if load[full] - load[empty] <= slack:
                    break
                yield full, empty

    def _weighted(self, node: NodeId, *, heavy: bool) -> list[LogId]:
        """Return a node's logs with a weight, by weight; or those without, topics mixed."""
        logs = [log_id for log_id in self._movable(node) if bool(self._weights[log_id]) == heavy]
        return self._by_weight(logs, node)

    def _of_topic(self, topic: _TopicLoad, node: NodeId) -> list[LogId]:
        held = (log_id for log_id in topic.logs if log_id in self._held[node])
        return self._by_weight(self._with_leader(held), node)

    def _by_weight(self, logs: Iterable[LogId], node: NodeId) -> list[LogId]:
        return sorted(logs, key=lambda log_id: (self._weights[log_id], _shuffled(log_id, node)))

    def _fittest(self, logs: list[LogId], full: NodeId, empty: NodeId) -> Iterator[LogId]:
        """Take out and yield the logs that may move, first those whose size evens out the two
        nodes' bytes and replicas alike."""
        gap = self._bytes[full] - self._bytes[empty]
        more = self._counts[full] - self._counts[empty] - self._empties[full] + self._empties[empty]
        ideal = gap / max(2, more)

        def rank(at: int) -> tuple[int, float]:
            # Were the same partitions to leave all nodes, old and new ones would share none.
            return self._moved[logs[at]], abs(self._weights[logs[at]] - ideal)

        while logs:
            at = bisect_left(logs, ideal, key=self._weights.__getitem__)
            near = range(max(0, min(at, len(logs)) - NEAR), min(at + NEAR, len(logs)))
            if self._may_move(log_id := logs.pop(min(near, key=rank)), full, empty):
                yield log_id

    def _shift_replica(self, logs: list[LogId], full: NodeId, empty: NodeId) -> bool:
        for log_id in self._fittest(logs, full, empty):
            self._move(log_id, full, empty)
            return True
        return False

    def _shift_bytes(self, logs: list[LogId], full: NodeId, empty: NodeId) -> bool:
        most = (self._bytes[full] - self._bytes[empty]) * (1 - TOLERANCE)
        for log_id in self._fittest(logs, full, empty):
            if self._weights[log_id] < most and self._stays_spread(log_id, full, empty):
                self._move(log_id, full, empty)
                return True
        return False

    def _swap_bytes(self, logs: list[LogId], full: NodeId, empty: NodeId) -> bool:
        """Exchange a log for a clearly smaller one of its topic, which so stays as it is spread."""
        gap = self._bytes[full] - self._bytes[empty]
        weight_of = self._weights.__getitem__
        offers: defaultdict[LogId, list[LogId]] = defaultdict(list)  # by their topic's first log
        for other in sorted(self._movable(empty), key=weight_of):
            if self._may_move(other, empty, full):
                offers[self._topic_of[other].logs[0]].append(other)
        while logs:
            weight = weight_of(log_id := logs.pop())
            others = offers[self._topic_of[log_id].logs[0]]
            at = bisect_left(others, weight - gap / 2, key=weight_of)
            for other in others[max(0, at - 1) : at + 1]:
                is_worth_it = weight * TOLERANCE < weight - weight_of(other) < gap * (1 - TOLERANCE)
                if is_worth_it and self._may_move(log_id, full, empty):
                    self._move(log_id, full, empty)
                    self._move(other, empty, full)
                    return True
        return False

    def _shift_empty(self, logs: list[LogId], full: NodeId, empty: NodeId) -> bool:
        while logs and self._empties[full] > self._empties[empty]:
            log_id = logs.pop()
            if self._may_move(log_id, full, empty) and self._stays_spread(log_id, full, empty):
                self._move(log_id, full, empty)
                return True
        return False

    # ---- leaders

    def _spread_leaders(self, topic: _TopicLoad, logs: list[LogId]) -> None:
        """Even out the leaders of a topic, by changing those of these logs."""
        self._level(topic.leads, partial(self._led_by, logs), self._shift_leader, 1)
        while path := leveling_path(
            topic.leads, self._balanced_nodes, partial(self._other_leaders, logs)
        ):
            self._pass_on(path)

    def _led_by(self, logs: list[LogId], node: NodeId) -> list[LogId]:
        led = [log_id for log_id in logs if self.replicas[log_id][0].node == node]
        return sorted(led, key=lambda log_id: _shuffled(log_id, node))

    def _may_prefer(self, shift: Shift) -> bool:
        """Whether another leader leaves the topic at least as even."""
        leads = self._topic_of[shift.log_id].leads
        return leads[shift.source] > leads[shift.target]

    def _shift_leader(self, logs: list[LogId], full: NodeId, empty: NodeId) -> bool:
        while logs:
            log_id = logs.pop()
            is_possible = log_id in self._held[empty] and self.replicas[log_id][0].node == full
            if is_possible and self._may_prefer(Shift(log_id, full, empty)):
                self._prefer(log_id, empty)
                return True
        return False

    def _other_leaders(self, logs: list[LogId], node: NodeId) -> Iterator[Shift]:
        for log_id in self._led_by(logs, node):
            yield from (Shift(log_id, node, other) for other in self._nodes_of(log_id)[1:])

    def _path_for_totals(self, logs: list[LogId]) -> list[Shift]:
        """Return changes of leaders that even out two nodes and keep each topic as even: either
        each change does so, or all are within one topic."""
        slack = self._slack(self._leads)

        def harmless(node: NodeId) -> Iterator[Shift]:
            return filter(self._may_prefer, self._other_leaders(logs, node))

        if path := leveling_path(self._leads, self._balanced_nodes, harmless, slack):
            return path
        for full, empty in self._uneven(self._leads, slack):
            for topic in self._topics:
                if topic.leads[full] > topic.leads[empty]:
                    shifts = partial(self._other_leaders, self._with_leader(topic.logs))
                    if path := leveling_path(
                        Counter({full: 1, empty: -1}), self._balanced_nodes, shifts
                    ):
                        return path
        return []

    def _pass_on(self, path: list[Shift]) -> None:
        for log_id, _, leader in path:
            self._prefer(log_id, leader)


def _shuffled(log_id: LogId, node: NodeId) -> int:
    """A key that mixes the logs, for each node in another way, so that no topic moves whole."""
    return zlib.crc32(b"%d" % (log_id * (2 * node + 1)))
