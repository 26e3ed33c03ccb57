"""Requests that move replicas and leaders: about nodes that come and go, and about balance.

The controller answers them, apart from `AskReplicaReport` and `ElectPreferred`. Each may be
repeated."""

from enum import StrEnum
from typing import Annotated, Any, Final, Literal

from msgspec import Meta

from aegis_cluster.basics.topic_roles import HIDDEN_TOPIC
from aegis_cluster.ids import Member, NodeId
from aegis_cluster.wire.messages.base import Log, Message, Number, Request, Text
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import Api

ROWS_MAX: Final = 10_000
"""The most partitions that one of these requests or replies lists."""

NodeAction = Literal["drain", "undrain", "decommission", "recommission"]


class Refusal(StrEnum):
    """Why a partition is not reassigned."""

    NO_PARTITION = "no partition"
    WRONG_NODES = "wrong nodes"
    RESIZED = "resized"
    NOT_MOVING = "not moving"
    TOO_MANY = "too many"


class Election(StrEnum):
    """The action that a shard takes for the preferred replica of a log."""

    NOT_LED = "not led"
    LEADS = "leads"
    HANDED_OVER = "handed over"
    UNABLE = "unable"


class MoveRow(Message):
    """A partition that moves, or is to move.

    origin, target: its nodes, preferred leader first.
    size: the bytes of one replica.
    left: the bytes that are still to be copied, for all new replicas together.
    stuck: why it cannot go on; empty if it can.
    """

    topic: Text
    partition: Number
    origin: list[NodeId]
    target: list[NodeId]
    size: Number
    left: Number
    stuck: Text = ""

    def anonymous(self) -> MoveRow:
        """The move for a user who may not see its topic, and still has to wait for it."""
        stuck = self.stuck and "the reason is for users who may see the topic"
        return MoveRow(HIDDEN_TOPIC, 0, self.origin, self.target, self.size, self.left, stuck)


class PlannedMoves(Message):
    """The moves that a change will cause.

    moves: the first of them; `count` and `left` are those of all.
    notes: what the operator should know.
    """

    index: Number
    moves: list[MoveRow]
    count: Number
    left: Number
    notes: list[Text]


class ChangeNode(Request[PlannedMoves]):
    """Change the state of the node with this name.

    force: drain it although another node is drained.
    rate: as in `LimitMoves`; 0 leaves it.
    """

    api = Api.NODE_CHANGE
    name: Text
    act: NodeAction
    dry_run: bool = False
    force: bool = False
    rate: Number = 0


class Rebalance(Request[PlannedMoves]):
    """Begin to even out bytes and leaders, or stop that and take back the running moves.

    newcomer: for a dry run, a node that is to count as registered; see `wire.descriptions`.
    """

    api = Api.REBALANCE
    cancel: bool = False
    dry_run: bool = False
    rate: Number = 0
    newcomer: list[Any] | None = None


class NodeRow(Message):
    """A node in the list of moves.

    state: a `NodeState`, or "removed".
    replicas: those that the metadata places there.
    waits: what keeps a leaving node in the cluster, apart from moves.
    """

    node: NodeId
    name: Text
    rack: Text
    state: Text
    is_up: bool
    replicas: Number
    waits: list[Text]


class Moves(Message):
    """All that is under way.

    moves: those that run, and those that cannot begin.
    waiting, waiting_bytes: the planned ones that have not begun.
    rate: the limit in bytes per second.
    """

    nodes: list[NodeRow]
    moves: list[MoveRow]
    waiting: Number
    waiting_bytes: Number
    is_rebalancing: bool
    rate: Number


class AskMoves(Request[Moves]):
    """Requests the moves.

    is_brief: no node is asked, so only the partitions and their nodes are known.
    """

    api = Api.MOVES
    is_brief: bool = False


class Assignment(Message):
    """A partition's new nodes.

    nodes: the preferred leader first; None takes back the partition's running move.
    """

    topic: Text
    partition: Number
    nodes: list[NodeId] | None


class Reassigned(Message):
    """The reply to a reassignment.

    results: for each partition an empty list, or a `Refusal` and its sentence.
    """

    index: Number
    results: list[list[Text]]


class Reassign(Request[Reassigned]):
    """Move partitions to these nodes.

    may_resize: their number of replicas may change.
    """

    api = Api.REASSIGN
    assignments: Annotated[list[Assignment], Meta(max_length=ROWS_MAX)]
    may_resize: bool = True


class LimitMoves(Request[MetadataChanged]):
    """Limit the bytes per second that each node sends to new replicas, until all moves have ended.
    0: the default."""

    api = Api.MOVES_LIMIT
    rate: Number


class Elected(Message):
    """The results of elections: an `Election` for each log."""

    results: list[Text]


class ElectPreferred(Request[Elected]):
    """Ask a shard to hand these logs over to their preferred replicas, where it leads them."""

    api = Api.ELECT
    logs: Annotated[list[Log], Meta(max_length=ROWS_MAX)]


class LeaderReport(Message):
    """A leader's report on its log.

    voters: its committed voters; empty while members or the leader are about to change.
    left, stuck: as in `MoveRow`.
    """

    log: Log
    size: Number
    voters: list[Member]
    left: Number
    stuck: Text


class NodeDependency(Message):
    """Something that still needs a node that leaves or is drained.

    what: a sentence.
    """

    node: NodeId
    what: Text


class ShardReplicaReport(Message):
    """A shard's report on the logs that it holds.

    index: of the shard's metadata.
    free_bytes: the bytes that its disk can take.
    led: the logs that the shard leads, in lists of `ROWS_MAX`.
    ties: what still needs the nodes that leave or are drained.
    """

    index: Number
    free_bytes: Number
    led: list[list[LeaderReport]]
    ties: list[NodeDependency]


class AskReplicaReport(Request[ShardReplicaReport]):
    """The controller asks a shard about those of these logs that it leads, and about the nodes that
    leave or are drained.

    logs: None for all.
    """

    api = Api.HELD
    logs: Annotated[list[Log], Meta(max_length=ROWS_MAX)] | None
    leaving: list[NodeId]
    drained: list[NodeId]
