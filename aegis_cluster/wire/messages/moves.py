"""Requests that move replicas and leaders: about nodes that come and go, and about balance.

The controller answers them, apart from `AskHeld` and `ElectPreferred`. Each may be repeated.
"""

from typing import Annotated, Final, Literal

from msgspec import Meta

from aegis_cluster.wire.messages.base import Log, Message, Number, Request, Results, Text
from aegis_cluster.wire.messages.records import Changed
from aegis_cluster.wire.protocol import Api

ROWS_MAX: Final = 10_000
"""The most partitions that one of these requests or replies lists."""

Act = Literal["drain", "undrain", "decommission", "recommission"]


class MoveRow(Message):
    """A partition that moves, or is to move. origin, target: its nodes, preferred leader first.

    size: the bytes of one replica. left: the bytes that are still to be copied, for all new
    replicas together. stuck: why it cannot go on; empty if it can.
    """

    topic: Text
    partition: Number
    origin: list[Number]
    target: list[Number]
    size: Number
    left: Number
    stuck: Text = ""


class Planned(Message):
    """What a change will move. moves: the first of them; `count` and `left` are those of all.
    notes: what the operator should know."""

    index: Number
    moves: list[MoveRow]
    count: Number
    left: Number
    notes: list[Text]


class ChangeNode(Request[Planned]):
    """Change the state of the node with this name.

    force: drain it although another node is drained. rate: as in `LimitMoves`; 0 leaves it.
    """

    api = Api.NODE_CHANGE
    name: Text
    act: Act
    dry_run: bool = False
    force: bool = False
    rate: Number = 0


class Rebalance(Request[Planned]):
    """Begin to even out bytes and leaders, or stop that and take back the running moves."""

    api = Api.REBALANCE
    cancel: bool = False
    dry_run: bool = False
    rate: Number = 0


class NodeRow(Message):
    """state: a `NodeState`, or "removed". replicas: those that the metadata places there. waits:
    what keeps a leaving node in the cluster, apart from moves."""

    node: Number
    name: Text
    rack: Text
    state: Text
    is_up: bool
    replicas: Number
    waits: list[Text]


class Moves(Message):
    """All that is under way.

    moves: those that run, and those that cannot begin. waiting, waiting_bytes: the planned ones
    that have not begun. rate: the limit in bytes per second.
    """

    nodes: list[NodeRow]
    moves: list[MoveRow]
    waiting: Number
    waiting_bytes: Number
    is_rebalancing: bool
    rate: Number


class AskMoves(Request[Moves]):
    api = Api.MOVES


class Assignment(Message):
    """nodes: the preferred leader first; None takes back the partition's running move."""

    topic: Text
    partition: Number
    nodes: Annotated[list[int], Meta(max_length=1_000)] | None


class Reassigned(Message):
    """results: for each partition an empty list, or the kind of the refusal and its sentence."""

    index: Number
    results: list[list[Text]]


class Reassign(Request[Reassigned]):
    """Move partitions to these nodes. may_resize: their number of replicas may change."""

    api = Api.REASSIGN
    assignments: Annotated[list[Assignment], Meta(max_length=ROWS_MAX)]
    may_resize: bool = True


class LimitMoves(Request[Changed]):
    """Limit the bytes per second that each node sends to new replicas, until all moves have ended.
    0: the default."""

    api = Api.MOVES_LIMIT
    rate: Number


class ElectPreferred(Request[Results]):
    """Ask the leader of these logs to hand over to their preferred replicas."""

    api = Api.ELECT
    logs: Annotated[list[Log], Meta(max_length=ROWS_MAX)]


class Led(Message):
    """What a leader knows of its log.

    is_settled: its committed voters are those of the metadata, and it has no learner. left, stuck:
    as in `MoveRow`.
    """

    log: Log
    size: Number
    is_settled: bool
    left: Number
    stuck: Text


class Tie(Message):
    """Something that still needs a leaving node. what: a sentence."""

    node: Number
    what: Text


class Held(Message):
    """index: of the shard's metadata. is_full: its disk."""

    index: Number
    is_full: bool
    led: list[list[Led]]
    ties: list[Tie]


class AskHeld(Request[Held]):
    """The controller asks a shard about those of these logs that it leads, and about the nodes that
    leave. logs: None for all. The rows of the reply come in lists of `ROWS_MAX`."""

    api = Api.HELD
    logs: Annotated[list[Log], Meta(max_length=ROWS_MAX)] | None
    leaving: list[Number]
