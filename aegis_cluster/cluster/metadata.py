"""The commands that change the cluster's metadata.

The controller, which is the leader of `__cluster/0`, decides on a command, the log stores it, and
every `MetadataTable` applies it. A command contains results, such as the chosen replicas. So
applying it needs no clock, no random numbers and no other state.

A new command is a class here, and a case in `MetadataTable.apply`.
"""

from enum import StrEnum
from typing import Any, Final, NamedTuple

from msgspec.structs import fields

from aegis_cluster import versions
from aegis_cluster.ids import LogId, Member, NodeId, ProducerId, RecordOffset, Term
from aegis_cluster.security.acl.grants import Grant
from aegis_cluster.security.acl.model import Mode, Rule
from aegis_cluster.wire import commands, descriptions
from aegis_cluster.wire.descriptions import NodeInfo, TopicInfo, TopicSettings
from aegis_cluster.wire.growth import Growth
from aegis_cluster.wire.messages.notes import Note
from aegis_cluster.wire.messages.quotas import Quota
from aegis_cluster.wire.messages.tokens import Token
from aegis_cluster.wire.messages.users import User, user_to_fields
from aegis_cluster.wire.protocol import convert


class Command(commands.Command, frozen=True):
    """A command of `__cluster`."""


class RegisterNode(Command, frozen=True, tag="register_node"):
    info: NodeInfo


class ReplaceMember(Command, frozen=True, tag="replace_member"):
    """Replaces the member of a node that came back with an empty data directory."""

    info: NodeInfo
    old: Member


class CreateTopic(Command, frozen=True, tag="create_topic"):
    """Creates a topic.

    is_following: it gets more replicas as nodes are added; see `following`.
    """

    info: TopicInfo
    is_following: bool = False
    omits_empty_end = True

    @property
    def version(self) -> int:
        return versions.FOLLOWING_TOPICS.since if self.is_following else super().version


class SetFollowing(Command, frozen=True, tag="set_following"):
    """Decides whether the replicas of these topics follow the number of nodes."""

    names: tuple[str, ...]
    is_following: bool
    version = versions.FOLLOWING_TOPICS.since


class Placement(NamedTuple):
    """The log of a partition, and its members, preferred leader first."""

    log_id: LogId
    replicas: tuple[Member, ...]


class AlterTopic(Command, frozen=True, tag="alter_topic"):
    """Changes a topic's settings and adds partitions at the end.

    first: the number of the first added partition; 0 if there is none.
    moved: all existing partitions with their new members, or empty if the members stay.
    """

    name: str
    settings: TopicSettings
    first: int = 0
    added: tuple[Placement, ...] = ()
    moved: tuple[Placement, ...] = ()
    # An empty last field is not stored, so that older releases can read the command.
    omits_empty_end = True


class ChangeGrowth(Command, frozen=True, tag="change_growth"):
    """Begins or ends an attempt to grow a topic, and adds the partitions of a successful one."""

    name: str
    growth: Growth
    added: tuple[Placement, ...] = ()
    version = 7


class DeleteTopic(Command, frozen=True, tag="delete_topic"):
    """Deletes a topic.

    epoch_base: added to the terms of later topics to make their leader epochs; 0 leaves it as it
        is.
    """

    name: str
    epoch_base: int = 0
    omits_empty_end = True

    @property
    def version(self) -> int:
        return 4 if self.epoch_base else 1


class AssignReplicas(Command, frozen=True, tag="place_replicas"):
    """Places the partition on these members, preferred leader first."""

    log_id: LogId
    replicas: tuple[Member, ...]


class GrantProducerIds(Command, frozen=True, tag="grant_producer_ids"):
    """Reserves `count` producer ids from `first` on for one shard."""

    first: ProducerId
    count: int


class Finalize(Command, frozen=True, tag="finalize"):
    """Prevents all nodes from going back to a release before this one; see `versions`."""

    release: int

    @property
    def version(self) -> int:
        return versions.METADATA_COMMANDS.written(self.release)


class SetUser(Command, frozen=True, tag="set_user"):
    """Adds a user, or replaces the one with its name."""

    user: User
    version = 2


class RemoveUser(Command, frozen=True, tag="remove_user"):
    name: str
    version = 2


class ChangeTokens(Command, frozen=True, tag="change_tokens"):
    """Adds tokens, and removes others by their ids."""

    added: tuple[Token, ...]
    removed: tuple[str, ...]
    version = 3


class ChangeNotes(Command, frozen=True, tag="change_notes"):
    """Removes notes of gateways by their keys, and then adds others."""

    added: tuple[Note, ...]
    removed: tuple[str, ...]
    version = 8


class NodeState(StrEnum):
    """The state that an operator has given a node."""

    ACTIVE = "active"
    JOINING = "joining"
    """The node is new, and the cluster is rebalanced once it is up."""
    DRAINING = "draining"
    """The node keeps its replicas, and leads none that another node can lead."""
    LEAVING = "leaving"
    """The node's replicas move to other nodes, and then it is removed."""


class SetNodeState(Command, frozen=True, tag="set_node_state"):
    """The node need not be registered yet."""

    node: NodeId
    state: NodeState
    version = 3


class RemoveNode(Command, frozen=True, tag="remove_node"):
    """Removes a node for good. Its id is never used again."""

    node: NodeId
    version = 3


class MoveReplicas(Command, frozen=True, tag="move_replicas"):
    """Begins and ends moves.

    begun: partitions with their new members.
    ended: logs that have their members by now.
    """

    begun: tuple[Placement, ...]
    ended: tuple[LogId, ...] = ()
    version = 3


class SetRebalancing(Command, frozen=True, tag="set_rebalancing"):
    is_on: bool
    version = 3


class SetMoveRate(Command, frozen=True, tag="set_move_rate"):
    """Throttles moves.

    rate: bytes per second and node; 0 for the default. It ends with the last move.
    """

    rate: int
    version = 3


class Recovery(NamedTuple):
    """A log goes on from the replica of `member`, in `term`, and from `next_offset` at least.

    data_loss_ms, first_producer: the time and the next producer id when the log may last have lost
        entries; 0 if it never has.
    """

    log_id: LogId
    member: Member
    term: Term
    next_offset: RecordOffset
    data_loss_ms: int
    first_producer: ProducerId


class Recover(Command, frozen=True, tag="recover"):
    """Forces logs that have lost their majority to continue from one replica.

    moved: partitions that get other members for it.
    """

    recoveries: tuple[Recovery, ...]
    moved: tuple[Placement, ...]
    version = 3


class ChangeRules(Command, frozen=True, tag="change_rules"):
    added: tuple[Rule, ...]
    removed: tuple[Rule, ...]
    version = 3


class SetMode(Command, frozen=True, tag="set_mode"):
    mode: Mode
    version = 3


class ChangeGrants(Command, frozen=True, tag="change_grants"):
    added: tuple[Grant, ...]
    removed: tuple[Grant, ...]
    version = 4


class RevokeKeys(Command, frozen=True, tag="revoke_keys"):
    user: str
    keys: tuple[str, ...]
    version = 4


class IssueKey(Command, frozen=True, tag="issue_key"):
    user: str
    public: str
    version = 5


class SetQuotas(Command, frozen=True, tag="set_quotas"):
    """Replaces the quotas of these entities. One without any rate is removed."""

    quotas: tuple[Quota, ...]
    version = 3


class SetLastBackup(Command, frozen=True, tag="set_last_backup"):
    """Records the point in time that a finished backup has captured."""

    time_ms: int
    version = 4


class NoteFailedBackup(Command, frozen=True, tag="note_failed_backup"):
    """Records that a backup has ended with an error."""

    version = 6


class SetStoreMark(Command, frozen=True, tag="set_store_mark"):
    """Records the cluster id for which remote storage has a mark, or none."""

    cluster_id: str
    version = 8


_KINDS: Final = {kind.__struct_config__.tag: kind for kind in Command.__subclasses__()}
_STORED_AS: Final[dict[type, Any]] = {
    NodeInfo: descriptions.node_to_fields,
    TopicInfo: descriptions.topic_to_fields,
    TopicSettings: descriptions.settings_to_fields,
    User: user_to_fields,
}
_READ_BY: Final[dict[type, Any]] = {
    NodeInfo: descriptions.node_from_fields,
    TopicInfo: descriptions.topic_from_fields,
    TopicSettings: descriptions.settings_from_fields,
}


class _Codec(commands.CommandCodec):
    """Descriptions are stored as lists, and msgspec would only read them from maps."""

    def _read(self, array: bytes) -> Command:
        tag, *values = self._decode(array)
        kind = _KINDS.get(str(tag))
        if kind is None:
            raise ValueError(f"the command {tag!r:.100} is unknown to this version")
        declared = fields(kind)
        if not 0 <= len(declared) - len(values) <= kind.omits_empty_end:
            raise ValueError(f"{tag} has {len(declared)} fields, not {len(values)}")
        return kind(*map(_typed, (field.type for field in declared), values, strict=False))


def _typed(kind: Any, value: Any) -> Any:
    return _READ_BY[kind](convert(list, value)) if kind in _READ_BY else convert(kind, value)


CODEC: Final = _Codec(
    list, versions.METADATA_COMMANDS, plain=lambda value: _STORED_AS[type(value)](value)
)
