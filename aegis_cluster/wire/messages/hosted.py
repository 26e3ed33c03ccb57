"""Requests of a gateway that coordinates the members of a group for another protocol.

That gateway is the group's *host*. The group's coordinator stores the members, and only the host
that knows their latest revision may change them.
"""

from typing import Annotated, Final, Self

import msgspec
from msgspec import UNSET, Meta, UnsetType, field

from aegis_cluster.errors import CorruptRecord, PeerViolation
from aegis_cluster.limits import (
    GROUP_COMMIT_POSITIONS_MAX,
    GROUP_CONFIGS_MAX,
    GROUP_MEMBERS_MAX,
    SESSION_TIMEOUT_MS_MAX,
)
from aegis_cluster.wire.compression import (
    CODEC_OF_NAME,
    DECOMPRESSED_BYTES_MAX,
    compress,
    decompress,
)
from aegis_cluster.wire.messages.base import (
    EmptyReply,
    Log,
    Message,
    Number,
    PartitionItem,
    ProducerEpoch,
    Serial,
    ShortText,
    Text,
    read,
)
from aegis_cluster.wire.messages.groups import NO_POSITION, GroupRequest, NumbersByTopic
from aegis_cluster.wire.protocol import NUMBER_MAX, Api, WireBuffer, decode_fields, encode_fields

MEMBERS_COMPRESSION: Final = "zstd"
"""The compression of large changes. Members mostly name the same topics, so these shrink to a
hundredth."""


class HostedMember(Message):
    """A member that a gateway coordinates.

    epoch: it commits with this one.
    timeout_ms: how long it believes that it is a member after its last heartbeat.
    state: what the next host needs, which the coordinator does not read. The other fields are shown
        to those who describe the group.
    """

    name: Text
    epoch: Number
    timeout_ms: Annotated[int, Meta(ge=0, le=SESSION_TIMEOUT_MS_MAX)]
    client: Text
    static: bool
    topics: tuple[Text, ...] = ()
    assigned: NumbersByTopic = field(default_factory=dict)
    revoking: NumbersByTopic = field(default_factory=dict)
    target: NumbersByTopic = field(default_factory=dict)
    state: bytes = b""


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """The `state` of a `GroupHeader`. New fields are only added at the end, with a default.

    protocol: the one that classic members have agreed on, or the assignor.
    """

    kind: str = "classic"
    phase: str = "Empty"
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""

    @classmethod
    def read(cls, state: bytes) -> Self:
        return msgspec.msgpack.decode(state, type=cls) if state else cls()


class ShareSummary(Summary, frozen=True):
    """A stored share group.

    topics: those whose subscription of this name belongs to the group.
    """

    topics: tuple[str, ...] = ()


class GroupHeader(Message):
    """The fields of the whole group, as its host reports them.

    settled: no rebalance is under way.
    state: see `HostedMember`.
    """

    epoch: Number = 0
    settled: bool = True
    state: bytes = b""


class MembersChange(Message):
    """A new header, the members that are new or have changed, and the names of those that left."""

    heading: GroupHeader
    put: Annotated[tuple[HostedMember, ...], Meta(max_length=GROUP_MEMBERS_MAX)] = ()
    dropped: Annotated[tuple[Text, ...], Meta(max_length=GROUP_MEMBERS_MAX)] = ()

    def packed(self) -> bytes:
        return compress(CODEC_OF_NAME[MEMBERS_COMPRESSION], encode_fields(self))

    @classmethod
    def unpacked(cls, part: WireBuffer) -> MembersChange:
        """Decode a change. Raises `PeerViolation`."""
        try:
            data = decompress(CODEC_OF_NAME[MEMBERS_COMPRESSION], part)
        except CorruptRecord as error:
            raise PeerViolation("A packed change of members does not decompress.") from error
        return read(cls, decode_fields(data, DECOMPRESSED_BYTES_MAX))


class MembersState(Message):
    """A group's hosted members.

    coordinator: number of its node.
    exists: whether there is such a group.
    native_members: the number of members that are not hosted.
    """

    coordinator: Number
    exists: bool
    native_members: Number
    host: ShortText
    revision: Number
    heading: GroupHeader
    members: tuple[HostedMember, ...]


class AskMembers(GroupRequest[MembersState]):
    api = Api.MEMBERS_READ
    is_read = True


class KeptMembers(Message):
    """A coordinator's stored state of a group.

    coordinator: number of its node.
    """

    coordinator: Number


class StoreMembers(GroupRequest[KeptMembers]):
    """Change the members and become their host or, without a change, show that the host is alive.

    host: chosen by a gateway each time that it takes up a group.
    last_host, revision: as the sender knows them.
    is_packed: the change is attached as bytes instead; see `MembersChange.packed`.
    """

    api = Api.MEMBERS_KEEP
    host: Annotated[ShortText, Meta(min_length=1)]
    last_host: ShortText
    revision: Number
    change: MembersChange | None
    is_packed: bool | UnsetType = UNSET


class OffsetWithMetadata(PartitionItem):
    """An offset to commit, or `NO_POSITION` to delete one.

    log: the id of the partition's Raft log.
    leader_epoch, note: the client's own, which it gets back with the offset.
    """

    log: Log
    offset: Annotated[int, Meta(ge=NO_POSITION, le=NUMBER_MAX)]
    leader_epoch: Annotated[int, Meta(ge=-(2**31), lt=2**31)] = -1
    note: Text = ""


class CommitHosted(GroupRequest[EmptyReply]):
    """Commit offsets for a member; as the host, with an empty `member`; or, with an empty `host`,
    while the group has no members.

    number: rises with each commit of a host.
    producer_id, producer_epoch: the producer of the transaction to commit with.
    serial: the number of that transaction within the epoch.
    """

    api = Api.HOSTED_COMMIT
    knows_repeats = False
    host: ShortText
    member: Text
    epoch: Number
    number: Number
    positions: Annotated[
        tuple[OffsetWithMetadata, ...], Meta(max_length=GROUP_COMMIT_POSITIONS_MAX)
    ]
    producer_id: Number | UnsetType = UNSET
    producer_epoch: ProducerEpoch | UnsetType = UNSET
    serial: Serial = 0


class Configs(Message):
    """The configs that Kafka clients have set for the name of a group."""

    configs: dict[ShortText, ShortText]


class AskConfigs(GroupRequest[Configs]):
    api = Api.GROUP_CONFIGS
    is_read = True


class ChangeConfigs(GroupRequest[EmptyReply]):
    """Set configs, or remove them with None. They neither create a group nor end with it."""

    api = Api.GROUP_CONFIGURE
    changes: Annotated[dict[ShortText, ShortText | None], Meta(max_length=GROUP_CONFIGS_MAX)]
