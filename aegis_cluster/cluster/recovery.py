"""The metadata's part in a recovery from a lost majority, as pure functions.

The idea: a recovery is one decision, which is stored before any replica acts on it. While there is
a controller, it is a command. Otherwise a survivor makes a new metadata table with that decision.

The rule it protects: whatever the lost nodes may have handed out is never handed out again. The
index of the table, the ids of logs and those of producers all leap (jump far ahead), and so do
terms. A `Choice` names the replica from which one log continues.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.cluster.controller import alter_topic
from aegis_cluster.cluster.metadata import (
    Finalize,
    MoveReplicas,
    NodeState,
    Placement,
    Recover,
    Recovery,
    RemoveNode,
    SetNodeState,
)
from aegis_cluster.errors import Refused
from aegis_cluster.ids import (
    TERM_LEAP,
    LogId,
    LogIndex,
    ProducerId,
    RecordOffset,
    Term,
    is_internal_topic,
    is_leap,
)
from aegis_cluster.limits import RECOVERY_SKIP_EMPTY
from aegis_cluster.security.acl.table import Acls
from aegis_cluster.wire.messages.recovery import Choice

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata import AlterTopic, Command
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import Member, NodeId

LEAP_MIN: Final = 1_000_000
PER_LEAP: Final = 1_000
"""Commands, and blocks of producer ids, are used so much faster than ids of logs."""


def recover(table: MetadataTable, choices: Iterable[Choice], now_ms: int) -> Recover | None:
    """Return the command for these choices; None if all are stored already. Raises `Refused`."""
    recoveries = []
    moved = []
    for choice in {choice.log: choice for choice in choices}.values():
        located = table.partition_of(choice.log)
        last = table.recoveries.get(choice.log)
        if located is None or (last and (last.member, last.term) == (choice.member, choice.term)):
            continue
        name = f"{located[0].name}/{located[1].partition}"
        node = table.nodes.get(choice.member.node)
        if node is None or node.member != choice.member:
            raise Refused(
                f"The node that was chosen for {name} has changed. Run the command again."
            )
        if not is_leap(last.term if last else 0, choice.term):
            raise Refused(f"{name} was recovered in the meantime. Run the command again.")
        lost = (last.data_loss_ms, last.first_producer) if last else (0, ProducerId(0))
        if choice.may_lose:
            lost = now_ms, table.next_producer_id
        offset = RecordOffset(max(choice.next_offset, last.next_offset if last else 0))
        recoveries.append(Recovery(choice.log, choice.member, choice.term, offset, *lost))
        if choice.member not in located[1].replicas:
            moved.append(Placement(choice.log, _with(choice.member, located[1].replicas)))
    return Recover(tuple(recoveries), tuple(moved)) if recoveries else None


def _with(member: Member, replicas: Sequence[Member]) -> tuple[Member, ...]:
    """Put a member instead of its node's earlier one, or else of the first."""
    others = [other for other in replicas if other.node != member.node]
    return (member, *others[len(others) == len(replicas) :])


def new_start(
    old: MetadataTable,
    choices: Sequence[Choice],
    *,
    me: Member,
    given_up: Collection[NodeId],
    now_ms: int,
) -> MetadataTable:
    """Return the table with which `me` goes on as the controller. Raises `Refused`.

    The leap follows the time of day. So a second recovery from the same old table, after the first
    survivor was lost too, passes what that one has handed out.
    """
    table = old.copy()
    leap = max(LEAP_MIN, now_ms // 1_000)
    table.index = LogIndex(table.index + leap * PER_LEAP)
    table.next_log_id = LogId(table.next_log_id + leap)
    table.next_producer_id = ProducerId(table.next_producer_id + leap * PER_LEAP**2)

    def apply(command: Command | None) -> None:
        if command is not None:
            table.apply(LogIndex(table.index + 1), command)

    apply(Finalize(versions.FLOOR))  # the table may be from before its node was upgraded
    for node in sorted(table.nodes.keys() & given_up):
        apply(RemoveNode(node))
    if given_up:  # what was planned for the larger cluster could not end, nor be taken back
        apply(MoveReplicas((), tuple(sorted(table.moves))))
        for node in [node for node, state in table.states.items() if state is NodeState.LEAVING]:
            apply(SetNodeState(node, NodeState.ACTIVE))
    apply(recover(table, choices, now_ms))
    moved = []
    orphans = []
    for name, topic in sorted(table.topics.items()):
        for _, log_id, replicas in topic.partitions:
            left = tuple(member for member in replicas if member.node in table.nodes)
            if left != replicas:
                moved.append(Placement(log_id, left or (me,)))
                if not is_internal_topic(name):  # these follow the size of the cluster anyway
                    table.factors[name] = max(len(replicas), table.factors.get(name, 0))
            if not left:
                last = table.recoveries.get(log_id)
                term = Term((last.term if last else 0) + TERM_LEAP)
                keeps_offsets = is_internal_topic(name) or topic.settings.is_importing
                skip = 0 if keeps_offsets else RECOVERY_SKIP_EMPTY
                first = RecordOffset(skip + (last.next_offset if last else 0))
                orphans.append(Choice(log_id, me, term, first, may_lose=True))
    apply(Recover((), tuple(moved)))
    apply(recover(table, orphans, now_ms))
    # A gateway may have a copy with changes that are lost, which a later version replaces.
    table.acls = Acls(table.acls.mode, table.acls.rules, table.index)
    return table


def restore_replication(
    table: MetadataTable, name: str, down: Container[NodeId]
) -> AlterTopic | None:
    """Give a topic the replicas back that it had before a recovery, once there are nodes for it."""
    factor = table.factors.get(name)
    if factor is None or sum(info.node not in down for info in table.hosting_nodes()) < factor:
        return None
    return alter_topic(table, name=name, partitions=None, changes={}, replicas=factor, down=down)
