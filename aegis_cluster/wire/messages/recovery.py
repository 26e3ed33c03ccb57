"""Requests of `aegis partition recover` and `aegis cluster recover`. Each may be repeated."""

from typing import Annotated, Any, Final

from msgspec import Meta

from aegis_cluster.ids import Member, NodeId, RecordOffset, Term
from aegis_cluster.wire.messages.base import Log, Message, Number, PartitionItem, Request
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import NUMBER_MAX, Api

CHOICES_MAX: Final = 5_000
TERM_MAX: Final = 2**31 - 2**20
"""Kafka clients see a term as a leader epoch of 31 bits, and elections need the rest."""


class ReplicaInventory(PartitionItem):
    """One replica.

    is_led: it leads, or hears a leader.
    is_intact: it has all that it has acknowledged, and its log can go on.
    time_ms: of the newest log entry that it knows to be committed.
    is_incomplete: it has moved away or was being copied, so it is not intact, but the log can begin
        again in its place.
    is_outdated: its disk has gone back in time, and it is no member again yet.
    is_contradicted: a leader lacks what it has committed, so it takes no part.
    """

    log: Log
    is_led: bool
    is_serving: bool
    is_intact: bool
    term: Number
    last_term: Number
    last_index: Number
    end_offset: Number
    time_ms: Number
    voters: list[Member]
    is_incomplete: bool = False
    is_outdated: bool = False
    is_contradicted: bool = False


class ShardInventory(Message):
    """The replicas and the metadata that a shard has.

    node: see `wire.descriptions`.
    is_ready: its metadata is fresh, and it has opened the replicas that this names.
    table: a snapshot of its metadata, with the commands that are not known to be committed; as
        MessagePack.
    positions: for logs, the highest offset that a group or subscription has reached.
    remote_end: the offset after the last record in remote storage, if it was asked for.
    """

    node: list[Any]
    index: Number
    is_ready: bool
    replicas: list[ReplicaInventory]
    table: bytes
    positions: list[list[tuple[Log, Number]]]
    remote_end: Number | None = None


class AskInventory(Request[ShardInventory]):
    """remote_log: ask only how far remote storage has this log."""

    api = Api.SURVEY  # the released name of this request
    with_table: bool = False
    with_positions: bool = False
    remote_log: Log | None = None


class Choice(Message):
    """A log is to go on from the replica of `member`, which need not exist yet."""

    log: Log
    member: Member
    term: Annotated[Term, Meta(ge=1, le=TERM_MAX)]
    next_offset: Annotated[RecordOffset, Meta(ge=0, le=NUMBER_MAX)]
    may_lose: bool


class NewStart(Message):
    """`__cluster` is to go on from the table of the shard that is asked, in this term.

    index: of that table, as its inventory has it.
    followers: the others that have a replica.
    """

    term: Annotated[Term, Meta(ge=1, le=TERM_MAX)]
    index: Number
    given_up: list[NodeId]
    followers: list[Member]


class RecoverLogs(Request[MetadataChanged]):
    """To the controller; with `start`, to the shard that is to become it."""

    api = Api.RECOVER
    choices: Annotated[list[Choice], Meta(max_length=CHOICES_MAX)]
    start: NewStart | None = None
