"""The commands that change the cluster's metadata.

The controller, which is the leader of `__cluster/0`, decides on a command, the log stores it, and
every `MetadataTable` applies it. A command contains results, such as the chosen replicas. So
applying it needs no clock, no random numbers and no other state.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import msgpack

from aegis_cluster import versions
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import LogId, Member, NodeId, ProducerId
from aegis_cluster.wire.descriptions import (
    NodeInfo,
    PartitionInfo,
    TopicInfo,
    TopicSettings,
    node_from_fields,
    node_to_fields,
    partitions_from_fields,
    partitions_to_fields,
    settings_from_fields,
    settings_to_fields,
    topic_from_fields,
    topic_to_fields,
)
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.users import User, user_to_fields


@dataclass(frozen=True, slots=True)
class RegisterNode:
    info: NodeInfo


@dataclass(frozen=True, slots=True)
class ReplaceMember:
    """Replaces the member of a node that came back with an empty data directory."""

    info: NodeInfo
    old: Member


@dataclass(frozen=True, slots=True)
class CreateTopic:
    info: TopicInfo


@dataclass(frozen=True, slots=True)
class AlterTopic:
    """Changes a topic's settings and adds partitions at the end.

    moved: all existing partitions with their new members, or empty if the members stay.
    """

    name: str
    settings: TopicSettings
    added: tuple[PartitionInfo, ...] = ()
    moved: tuple[PartitionInfo, ...] = ()


@dataclass(frozen=True, slots=True)
class DeleteTopic:
    name: str


@dataclass(frozen=True, slots=True)
class PlaceReplicas:
    """Places the partition on these members, preferred leader first."""

    log_id: LogId
    replicas: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class GrantProducerIds:
    """Reserves `count` producer ids from `first` on for one shard process."""

    first: ProducerId
    count: int


@dataclass(frozen=True, slots=True)
class Finalize:
    """Prevents all nodes from going back to a release before this one; see `versions`."""

    release: int


@dataclass(frozen=True, slots=True)
class SetUser:
    """Adds a user, or replaces the one with its name."""

    user: User


@dataclass(frozen=True, slots=True)
class RemoveUser:
    name: str


Command = (
    RegisterNode
    | ReplaceMember
    | CreateTopic
    | AlterTopic
    | DeleteTopic
    | PlaceReplicas
    | GrantProducerIds
    | Finalize
    | SetUser
    | RemoveUser
)


def encode_command(command: Command) -> bytes:
    """Encode the value of one record in `__cluster/0`."""
    version = versions.METADATA_COMMANDS.oldest
    match command:
        case RegisterNode(info):
            body: list[Any] = ["register_node", node_to_fields(info)]
        case ReplaceMember(info, old):
            body = ["replace_member", node_to_fields(info), list(old)]
        case CreateTopic(topic):
            body = ["create_topic", topic_to_fields(topic)]
        case AlterTopic(name, settings, added, moved):
            first = added[0].partition if added else 0
            placed = partitions_to_fields(added)
            body = ["alter_topic", name, settings_to_fields(settings), first, placed]
            if moved:
                body.append(partitions_to_fields(moved))
        case DeleteTopic(name):
            body = ["delete_topic", name]
        case PlaceReplicas(log_id, replicas):
            body = ["place_replicas", log_id, [list(member) for member in replicas]]
        case GrantProducerIds(first, count):
            body = ["grant_producer_ids", first, count]
        case Finalize(release):
            version = versions.METADATA_COMMANDS.written(release)
            body = ["finalize", release]
        case SetUser(user):
            version = versions.METADATA_COMMANDS.written(versions.USERS.since)
            body = ["set_user", user_to_fields(user)]
        case RemoveUser(name):
            version = versions.METADATA_COMMANDS.written(versions.USERS.since)
            body = ["remove_user", name]
    return bytes(msgpack.packb([version, *body]))


def decode_command(value: bytes) -> Command:
    """Decode a command. Raises `CorruptRecord` if this version does not know it."""
    try:
        version, kind, *body = msgpack.unpackb(value, strict_map_key=True)
        is_known = version <= versions.METADATA_COMMANDS.newest
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise CorruptRecord(
            f"A record of the cluster's metadata is not a command: {error}."
        ) from error
    if not is_known:
        raise CorruptRecord(
            f"A metadata command has version {version}; this program reads up to"
            f" {versions.METADATA_COMMANDS.newest}. Run a newer aegis-cluster."
        )
    match kind, body:
        case "register_node", [values]:
            return RegisterNode(node_from_fields(values))
        case "replace_member", [values, [int(node), str(incarnation)]]:
            return ReplaceMember(node_from_fields(values), Member(NodeId(node), incarnation))
        case "create_topic", [values]:
            return CreateTopic(topic_from_fields(values))
        case "alter_topic", [str(name), list(settings), int(first), list(placed), *moved]:
            added = partitions_from_fields(placed, first=first)
            elsewhere = partitions_from_fields(moved[0]) if moved else ()
            return AlterTopic(name, settings_from_fields(settings), added, elsewhere)
        case "delete_topic", [str(name)]:
            return DeleteTopic(name)
        case "place_replicas", [int(log_id), list(members)]:
            replicas = tuple(Member(NodeId(node), incarnation) for node, incarnation in members)
            return PlaceReplicas(LogId(log_id), replicas)
        case "grant_producer_ids", [int(first), int(count)]:
            return GrantProducerIds(ProducerId(first), count)
        case "finalize", [int(release)]:
            return Finalize(release)
        case "set_user", [list(values)]:
            return SetUser(read(User, values))
        case "remove_user", [str(name)]:
            return RemoveUser(name)
    raise CorruptRecord(f"The metadata command {kind!r} is unknown to this version.")
