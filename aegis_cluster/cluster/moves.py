"""The controller's decisions about nodes that are drained or leave, and about moves of replicas.

These are pure functions, like those of `controller`. An operator's request only stores an intent.
The next command always follows from the metadata table and the nodes' reports, so any controller
can go on where another has ended.

The rule it protects: a node is removed only when no partition is placed on it, every move away from
it has ended, and no replica that answers still has it as a member.

A node without a
`boot_id` has never started.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cluster.metadata import (
    MoveReplicas,
    NodeState,
    Placement,
    RegisterNode,
    RemoveNode,
    SetMoveRate,
    SetNodeState,
    SetRebalancing,
)
from aegis_cluster.errors import ConfigError, NotEnoughReplicas, Refused
from aegis_cluster.limits import REPLICATION_FACTOR_MAX
from aegis_cluster.raft.quorum import quorum_size
from aegis_cluster.wire.messages.moves import ROWS_MAX, Refusal

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.cluster.planner import MovePlan, MoveStep
    from aegis_cluster.ids import LogId, Member, NodeId
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.moves import Assignment, NodeAction

RECEIVED_AT_ONCE = 50
"""The most planned moves that bring replicas to one node at a time."""
BEGUN_AT_ONCE: Final = 500
NAMED_MAX: Final = 5

# ---- what an operator asks for


def named(nodes: Collection[NodeInfo], name: str) -> NodeInfo | None:
    """Return the one of these nodes with this name or id. Raises `ConfigError` for several."""
    found = [info for info in nodes if info.name == name]
    found = found or [info for info in nodes if str(info.node) == name]
    if len(found) > 1:
        ids = ", ".join(str(info.node) for info in found)
        raise ConfigError(f"Several nodes are called {name}. Give the id of one: {ids}.")
    return found[0] if found else None


def register_unstarted(table: MetadataTable, initial_member: NodeInfo) -> RegisterNode | None:
    """Enter an initial member that has never started, unless it has meanwhile."""
    is_known = initial_member.node in table.nodes or initial_member.node in table.removed
    return None if is_known else RegisterNode(initial_member)


def node_named(table: MetadataTable, name: str) -> NodeInfo:
    """Return the node with this name or id, which may be a removed one. Raises `ConfigError`."""
    for nodes in (table.nodes, table.removed):
        if (info := named(nodes.values(), name)) is not None:
            return info
    names = ", ".join(info.name for _, info in sorted(table.nodes.items()))
    raise ConfigError(f"There is no node {name[:100]!r}. The cluster has {names}.")


def change_node(
    table: MetadataTable, name: str, act: NodeAction, *, force: bool = False
) -> SetNodeState | None:
    """Return the command for an act, or None if the node is in that state already.

    Raises `Refused`.
    """
    info = node_named(table, name)
    node = info.node
    name = info.name
    state = table.state_of(info.node)
    if node in table.removed:
        if act == "decommission":
            return None
        raise Refused(
            f"{name} was decommissioned, which is final. Its machine can join as a new node, with"
            " `aegis node add`."
        )
    if state is NodeState.LEAVING and act in ("drain", "undrain"):
        raise Refused(
            f"{name} is being decommissioned. `aegis node decommission {name} --cancel` ends that."
        )
    if act == "decommission":
        wanted = NodeState.LEAVING
        if state is not wanted:
            _check_nodes_left(table, info)
    elif act == "drain":
        wanted = NodeState.DRAINING
        if state is not wanted:
            _check_others_lead(table, info, force=force)
    else:
        undone = NodeState.DRAINING if act == "undrain" else NodeState.LEAVING
        wanted = NodeState.ACTIVE if state is undone else state
    return None if wanted is state else SetNodeState(node, wanted)


def _check_nodes_left(table: MetadataTable, leaving: NodeInfo) -> None:
    left = [info for info in table.hosting_nodes() if info != leaving and info.boot_id]
    if not left:
        raise NotEnoughReplicas(
            f"{leaving.name} is the last node of the cluster. Add another one first."
        )
    wide = {
        name: count
        for name, topic in sorted(table.topics.items())
        # The cluster resizes its other topics by itself.
        if topic.role.replicas == "user"
        and name not in table.following
        and (count := max(len(partition.replicas) for partition in topic.partitions)) > len(left)
    }
    if wide:
        first, *more = wide
        others = f" So it is with {listed(more)}." if more else ""
        raise NotEnoughReplicas(
            f"{leaving.name} cannot leave: topic {first} needs {wide[first]} replicas, and"
            f" {len(left)} {'node' if len(left) == 1 else 'nodes'} would be left. Add a node, or"
            f" lower that: `aegis topic alter {first} --replication-factor {len(left)}`.{others}"
        )


def _check_others_lead(table: MetadataTable, drained: NodeInfo, *, force: bool) -> None:
    others = [info for info in table.hosting_nodes() if info != drained]
    if not any(table.may_lead(info.node) for info in others):
        raise NotEnoughReplicas(f"{drained.name} cannot be drained: no other node may lead.")
    names = [info.name for info in others if not table.may_lead(info.node)]
    if names and not force:
        raise Refused(
            f"{listed(names)} {'is' if len(names) == 1 else 'are'} drained already, and partitions"
            " stop while most of their replicas are down. Undrain first, or give --force."
        )


def check_can_leave(
    table: MetadataTable, node: NodeId, plan: MovePlan, up: Container[NodeId]
) -> None:
    """Raise `NotEnoughReplicas` if a replica cannot leave the node. A partition that merely elects
    its leader is no reason."""
    name = table.nodes[node].name
    stuck = []
    for log_id, why in plan.blocked.items():
        placed = table.partition_of(log_id)
        assert placed is not None, "the plan is of this table"
        topic, (number, _, replicas) = placed
        down = [m.node for m in replicas if m.node not in up or _present(table, m) != m]
        if all(member.node != node for member in replicas):
            continue
        if len(replicas) - len(down) < quorum_size(len(replicas)):
            way = (
                f"it has no majority without {listed([name_of(table, n) for n in down])}. Start"
                " what is down, or continue with what is left by `aegis partition recover`"
            )
            stuck.append((f"{topic.name}/{number}", way))
        elif log_id not in plan.leaderless:
            stuck.append((f"{topic.name}/{number}", f"{why}. Fix that, or add a node"))
    if stuck:
        (first, why), *more = stuck
        others = f" Also stuck: {listed([partition for partition, _ in more])}." if more else ""
        raise NotEnoughReplicas(f"{name} cannot leave, because of {first}: {why}.{others}")


def led_only_by(table: MetadataTable, node: NodeId) -> list[str]:
    """Return the partitions that no other node may lead."""
    return [
        f"{name}/{number}"
        for name, topic in sorted(table.topics.items())
        for number, _, replicas in topic.partitions
        if any(member.node == node for member in replicas)
        and not any(member.node != node and table.may_lead(member.node) for member in replicas)
    ]


def set_rebalancing(table: MetadataTable, *, is_on: bool) -> SetRebalancing | None:
    return None if table.is_rebalancing == is_on else SetRebalancing(is_on)


def set_rate(table: MetadataTable, rate: int) -> SetMoveRate | None:
    if table.move_rate == rate:
        return None
    return SetMoveRate(rate)


def take_back(table: MetadataTable, away_from: NodeId | None = None) -> MoveReplicas | None:
    """Cancel running moves, unless their original nodes are leaving.

    away_from: only those off this node.
    """
    back = []
    for log_id, origin in sorted(table.moves.items()):
        now = replicas_of(table, log_id)
        members = _original_members(table, log_id)
        leaves = {member.node for member in origin} - {member.node for member in now}
        if members not in ((), now) and (away_from is None or away_from in leaves):
            back.append(Placement(log_id, members))
    return MoveReplicas(tuple(back)) if back else None


def _original_members(table: MetadataTable, log_id: LogId) -> tuple[Member, ...]:
    """Return the members that a moving log came from; none if one of their nodes leaves."""
    origin = table.moves[log_id]
    if any(
        m.node not in table.nodes or table.state_of(m.node) is NodeState.LEAVING for m in origin
    ):
        return ()
    return tuple(table.nodes[member.node].member for member in origin)


class Reassignment(NamedTuple):
    """The decision about a reassignment.

    results: for each assignment, the kind and text of its refusal; empty if it is accepted.
    """

    command: MoveReplicas | None
    results: list[list[str]]


def reassign(
    table: MetadataTable, assignments: Sequence[Assignment], *, may_resize: bool = True
) -> Reassignment:
    """Move partitions to the nodes that an operator has chosen. Each is refused by itself."""
    begun: dict[LogId, tuple[Member, ...]] = {}
    results: list[list[str]] = []
    for wanted in assignments:
        topic = table.topics.get(wanted.topic)
        if topic is None or wanted.partition >= len(topic.partitions):
            why = f"There is no partition {wanted.partition} of a topic {wanted.topic[:300]!r}."
            results.append([Refusal.NO_PARTITION, why])
            continue
        _, log_id, now = topic.partitions[wanted.partition]
        if wanted.nodes is None:
            refusal = _why_not_back(table, log_id)
        else:
            refusal = _why_not_there(table, log_id, wanted.nodes, may_resize=may_resize)
        if not refusal and log_id not in table.moves and len(table.moves) + len(begun) >= ROWS_MAX:
            refusal = [Refusal.TOO_MANY, f"At most {ROWS_MAX:,} partitions move at a time."]
        results.append(refusal)
        if refusal:
            continue
        nodes = wanted.nodes or ()
        members = tuple(table.nodes[node].member for node in nodes) or _original_members(
            table, log_id
        )
        if members != now:
            begun[log_id] = members
    placements = tuple(Placement(*placement) for placement in begun.items())
    return Reassignment(MoveReplicas(placements) if placements else None, results)


def _why_not_back(table: MetadataTable, log_id: LogId) -> list[str]:
    if set(table.moves.get(log_id, ())) in (set(), set(replicas_of(table, log_id))):
        return [Refusal.NOT_MOVING, "The partition does not move."]
    if not _original_members(table, log_id):
        return [Refusal.WRONG_NODES, "The partition leaves a node that is being decommissioned."]
    return []


def _why_not_there(
    table: MetadataTable, log_id: LogId, nodes: Sequence[NodeId], *, may_resize: bool
) -> list[str]:
    if not 1 <= len(set(nodes)) == len(nodes) <= REPLICATION_FACTOR_MAX:
        why = f"1 to {REPLICATION_FACTOR_MAX} different nodes can hold a partition."
        return [Refusal.WRONG_NODES, why]
    for node in nodes:
        if node not in table.nodes or not table.nodes[node].boot_id:
            return [Refusal.WRONG_NODES, f"Node {node} is not registered."]
        if table.state_of(node) is NodeState.LEAVING:
            return [Refusal.WRONG_NODES, f"Node {node} is being decommissioned."]
    have = len(replicas_of(table, log_id))
    if len(nodes) != have and not may_resize:
        return [Refusal.RESIZED, f"The partition has {have} replicas, not {len(nodes)}."]
    return []


# ---- what the controller does next


def advance(
    table: MetadataTable,
    settled: Mapping[LogId, Collection[Member]],
    steps: Iterable[MoveStep],
    up: Container[NodeId],
) -> MoveReplicas | None:
    """End the moves that are done, and begin those planned ones that have their turn.

    settled: the voters of logs whose leaders have nothing more to do.
    """
    ended = []
    begun: dict[LogId, tuple[Member, ...]] = {}
    receives: Counter[NodeId] = Counter()
    for log_id, origin in sorted(table.moves.items()):
        replicas = replicas_of(table, log_id)
        if _has_arrived(replicas, settled.get(log_id, ())):
            ended.append(log_id)
            continue
        receives.update(member.node for member in replicas if member not in origin)
        # The table follows a new data directory by itself only where there are several replicas.
        renewed = tuple(m if m in origin else _present(table, m) for m in replicas)
        if renewed != replicas:
            begun[log_id] = renewed
    holders = {info.member for info in table.hosting_nodes() if info.node in up}
    free = min(BEGUN_AT_ONCE, ROWS_MAX - len(table.moves))
    for step in steps:
        if len(begun) >= free:
            break
        if (
            all(receives[node] < RECEIVED_AT_ONCE for node in step.receivers)
            and replicas_of(table, step.log_id) == step.before
            and holders.issuperset(set(step.after) - set(step.before))
        ):
            begun[step.log_id] = step.after
            receives.update(step.receivers)
    placements = tuple(Placement(*placement) for placement in begun.items())
    return MoveReplicas(placements, tuple(ended)) if placements or ended else None


def _has_arrived(replicas: Collection[Member], voters: Collection[Member]) -> bool:
    return set(voters) == set(replicas)


def _present(table: MetadataTable, member: Member) -> Member:
    return table.nodes[member.node].member if member.node in table.nodes else member


def is_empty(table: MetadataTable, node: NodeId) -> bool:
    """Whether no partition is placed on the node, or on its way from there."""
    held = [table.replica_counts, *table.moves.values()]
    return all(member.node != node for members in held for member in members)


def emptied(table: MetadataTable) -> list[NodeId]:
    """Return the nodes that leave, and are empty."""
    leaving = (node for node, state in table.states.items() if state is NodeState.LEAVING)
    return sorted(node for node in leaving if is_empty(table, node))


def remove_node(table: MetadataTable, node: NodeId) -> RemoveNode | None:
    """Remove a node that no replica has as a member, unless it is to stay after all."""
    may_go = table.state_of(node) is NodeState.LEAVING and node in table.nodes
    return RemoveNode(node) if may_go and is_empty(table, node) else None


# ---- names


def replicas_of(table: MetadataTable, log_id: LogId) -> tuple[Member, ...]:
    placed = table.partition_of(log_id)
    return () if placed is None else placed[1].replicas


def name_of(table: MetadataTable, node: NodeId) -> str:
    info = table.nodes.get(node) or table.removed.get(node)
    return f"node {node}" if info is None else info.name


def listed(names: Sequence[str]) -> str:
    """Return the first names, and how many more there are."""
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")
