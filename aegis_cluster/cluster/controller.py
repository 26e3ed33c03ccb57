"""The controller's decisions: each request becomes a command or is refused.

These are pure functions. The leader of the metadata log, `__cluster/0`, calls them on its *ahead*
table, which also contains commands that are not yet committed, so requests need not wait for
earlier ones.
"""

from __future__ import annotations

import hashlib
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from aegis_cluster import versions
from aegis_cluster.basics.topic_roles import USER, Role, role_of
from aegis_cluster.cluster import growth
from aegis_cluster.cluster.following import may_follow
from aegis_cluster.cluster.internal_logs import size_for
from aegis_cluster.cluster.leader_epochs import base_after
from aegis_cluster.cluster.metadata import (
    AlterTopic,
    AssignReplicas,
    CreateTopic,
    DeleteTopic,
    Finalize,
    GrantProducerIds,
    Placement,
    RegisterNode,
    ReplaceMember,
)
from aegis_cluster.cluster.placement import new_partitions, resize
from aegis_cluster.errors import (
    Forbidden,
    InvalidTopic,
    NotEnoughReplicas,
    NotReady,
    TopicExists,
    TopicNotFound,
    WrongCluster,
)
from aegis_cluster.ids import AUDIT_TOPIC, DELAYED_TOPIC, INTERNAL_TOPICS, SCHEMAS_TOPIC
from aegis_cluster.limits import (
    BATCH_BYTES_MAX,
    DEFAULT_REPLICATION,
    INTERNAL_PARTITIONS,
    PRODUCER_ID_BLOCK,
    REPLICATION_FACTOR_MAX,
)
from aegis_cluster.wire.descriptions import (
    NodeInfo,
    PartitionInfo,
    TopicInfo,
    TopicSettings,
    settings_with,
)
from aegis_cluster.wire.partitioner import AUTO
from aegis_cluster.wire.topic_rules import (
    PLAIN,
    check_counts,
    check_schemas_topic,
    check_settings,
    check_topic_name,
    no_remote_storage_error,
)

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.growth import Boundary


def register_node(table: MetadataTable, info: NodeInfo) -> RegisterNode | ReplaceMember | None:
    """Return the command that registers a node, or None if the table already has the same data.

    Raises `WrongCluster` for a node that was removed.
    """
    if info.node in table.removed:
        raise removed_node_error(table.removed[info.node])
    known = table.nodes.get(info.node)
    if known == info:
        return None
    # A node gets a new incarnation with each new data directory.
    if known is not None and known.incarnation != info.incarnation:
        return ReplaceMember(info, known.member)
    return RegisterNode(info)


def removed_node_error(info: NodeInfo) -> WrongCluster:
    """The refusal of a node that has left for good."""
    return WrongCluster(
        f"{info.name} was removed from its cluster: decommissioned, or dropped by `aegis cluster"
        " recover`. That is final. Its machine can join as a new node, with an empty data directory"
        " and `aegis node add`.",
        removed=info.node,
    )


def create_topic(
    table: MetadataTable,
    *,
    name: str,
    partitions: int | None,
    replicas: int | None,
    settings: TopicSettings,
    token: str = "",
    initial_size: int = 0,
    down: Container[NodeId] = (),
    boundaries: Sequence[Boundary] = (),
    has_remote_storage: bool = False,
) -> CreateTopic:
    """Choose logs and replicas for a new topic. `None` means the default. The token is the client's
    idempotency key.

    initial_size: number of nodes that the cluster began with. They count for the default even
        before they register; a topic created during the first start would otherwise keep too few
        replicas.
    down: nodes that cannot be reached now, or whose disk is full.
    boundaries: those of the topic that this one is to be a copy of.
    has_remote_storage: the nodes have that setting.

    Raises `InvalidTopic`, `TopicExists`, `NotEnoughReplicas`, `NotReady`.
    """
    check_topic_name(name)
    check_settings(name, settings)
    _check_release(settings, table.release)
    if settings.is_tiered:
        _check_tiering(name, role_of(name, token, settings), has_remote_storage=has_remote_storage)
    settings = replace(settings, was_tiered=settings.is_tiered)
    count = 1 if partitions is None else partitions
    default = min(
        DEFAULT_REPLICATION, max(1, initial_size - len(table.removed), len(table.hosting_nodes()))
    )
    factor = default if replicas is None else replicas
    check_counts(name, count, factor)
    if name in table.topics:
        raise TopicExists(f"Topic {name!r} exists already.", topic=name)
    if name == AUDIT_TOPIC:
        raise InvalidTopic(f"The cluster creates {name} itself, once it has ACLs.")
    check_schemas_topic(name, count, settings)
    if replicas is None or not table.nodes:
        _check_registered(table, name, factor)
    infos = new_partitions(table, count, factor, down)
    random_id = _random_id(token, infos[0].log_id) if token else b""
    grown = growth.restored(boundaries, count)
    # `epoch_base` is added to Raft terms to make Kafka's leader epochs.
    topic = TopicInfo(name, settings, infos, token, random_id, table.epoch_base, grown)
    return CreateTopic(topic, replicas is None and may_follow(topic, table.release))


def _random_id(token: str, log_id: int) -> bytes:
    """Return 16 bytes that are as random as the client's token. Kafka's tools show them in base64,
    where the first bit could make a leading `-`."""
    digest = hashlib.blake2b(f"{log_id} {token}".encode(), digest_size=16).digest()
    return bytes([digest[0] & 0x7F]) + digest[1:]


def alter_topic(
    table: MetadataTable,
    *,
    name: str,
    partitions: int | None,
    changes: Mapping[str, Any],
    replicas: int | None = None,
    down: Container[NodeId] = (),
    must_keep: bool = False,
    has_remote_storage: bool = False,
) -> AlterTopic | None:
    """Change a topic's settings, add partitions, or change the number of replicas.

    Returns None if nothing would change, so that a repeated request succeeds. Leaders then move
    their partitions to the new members, one at a time.

    changes: fields of `TopicSettings`.
    down, has_remote_storage: as in `create_topic`.
    must_keep: raise `Forbidden` if the topic would retain fewer records.

    Raises `TopicNotFound`, `InvalidTopic`, `NotEnoughReplicas`; `PeerViolation` for an unknown
    setting.
    """
    info = _user_topic(table, name)
    settings = settings_with(info.settings, changes)
    settings = replace(settings, was_tiered=info.settings.was_tiered or settings.is_tiered)
    if must_keep and settings.keeps_less_than(info.settings):
        raise Forbidden(
            f"Topic {name!r} was changed meanwhile, so that this change would remove records, which"
            " needs the permission to delete. Look at its settings again.",
            topic=name,
        )
    if settings.kind != info.settings.kind:
        raise InvalidTopic(
            f"Topic {name!r} is of kind {info.settings.kind!r}, which cannot be changed."
        )
    if settings.is_importing and not info.settings.is_importing:
        raise InvalidTopic(f"Cannot import into topic {name!r}, which exists already.")
    check_settings(name, settings)
    _check_release(settings, table.release)
    if settings.is_tiered and not info.settings.is_tiered:
        _check_tiering(name, info.role, has_remote_storage=has_remote_storage)
    have = len(info.partitions)
    want = have if partitions is None else partitions
    factor = info.replication_factor if replicas is None else replicas
    check_counts(name, want, factor)
    if want > have or settings.cleanup != info.settings.cleanup:
        check_schemas_topic(name, want - have + 1, settings)  # release 0.2 allowed any shape
    # Only the import itself names that setting.
    is_importing = info.settings.is_importing and "is_importing" not in changes
    check_partitions(info, want, is_importing=is_importing)
    moved = () if replicas is None else resize(table, info, factor, down)
    # `factors` has the former replication factors of topics that lost replicas in a recovery. A
    # requested factor replaces that entry.
    if replicas is not None and name in table.factors:
        moved = moved or info.partitions
    if settings == info.settings and want == have and not moved:
        return None
    added: tuple[PartitionInfo, ...] = ()
    if want > have:
        added = new_partitions(table, want - have, factor, down, moved or info.partitions)
    return AlterTopic(name, settings, have if added else 0, _placements(added), _placements(moved))


def check_partitions(info: TopicInfo, want: int, *, is_importing: bool) -> None:
    """Raise `InvalidTopic` unless a topic may get this number of partitions."""
    name = info.name
    settings = info.settings
    have = len(info.partitions)
    if want < have:
        raise InvalidTopic(
            f"Topic {name!r} has {have} partitions and cannot have fewer, {want}: a partition's"
            " messages would be lost. Make another topic and publish them there.",
            have=have,
            want=want,
        )
    if want > have and is_importing:
        raise InvalidTopic(
            f"Topic {name!r} is being imported, and keeps the partitions that it has in Kafka. Add"
            " partitions there, or here after `aegis kafka cutover`.",
            have=have,
            want=want,
        )
    # The other kinds are event stores and CDC topics.
    if want > have and settings.kind != PLAIN:
        raise InvalidTopic(
            f"Topic {name!r} is of kind {settings.kind!r}: each stream, or row, has its place in"
            f" one of {have} partitions, and would be looked for elsewhere if there were more.",
            have=have,
            want=want,
        )


def _placements(partitions: Sequence[PartitionInfo]) -> tuple[Placement, ...]:
    return tuple(Placement(partition.log_id, partition.replicas) for partition in partitions)


def _check_registered(table: MetadataTable, name: str, replicas: int) -> None:
    """Raise `NotReady` while the cluster's first nodes are still starting."""
    if len(table.nodes) < replicas:
        raise NotReady(
            f"Topic {name} is to have {replicas} replicas and waits for as many nodes to start;"
            f" {len(table.nodes)} have registered."
        )


def _check_tiering(name: str, role: Role, *, has_remote_storage: bool) -> None:
    if role is not USER:
        raise InvalidTopic(
            f"{name} is an internal topic, and these stay on the nodes. Leave out remote storage"
            " and local retention."
        )
    if not has_remote_storage:
        raise no_remote_storage_error(name)


def _check_release(settings: TopicSettings, release: int) -> None:
    if settings.declared and not versions.supports_feature(versions.DECLARED_TOPICS, release):
        raise versions.not_finalized("The declared options of topics", release)
    places_keys = settings.partitioner != AUTO or settings.key_check != AUTO
    if places_keys and not versions.supports_feature(versions.PARTITIONERS, release):
        raise versions.not_finalized("Partitioners and key checks", release)


def _user_topic(table: MetadataTable, name: str) -> TopicInfo:
    """Return a topic that a user may change. Raises `TopicNotFound`, `InvalidTopic`."""
    if name in INTERNAL_TOPICS:
        raise InvalidTopic(f"{name} is the cluster's own: it is neither altered nor deleted.")
    return _existing(table, name)


def _existing(table: MetadataTable, name: str) -> TopicInfo:
    if name not in table.topics:
        raise TopicNotFound(f"There is no topic {name!r}.", topic=name)
    return table.topics[name]


def internal_topic(
    table: MetadataTable, name: str, initial_size: int, down: Container[NodeId] = ()
) -> CreateTopic | None:
    """Create one of the cluster's own topics on first use. Returns None if it exists.

    initial_size: number of nodes that the cluster began with; 0 if the controller joined later and
        does not know. The topic is created only when enough nodes have registered, because it would
        otherwise keep too few replicas.

    Raises `InvalidTopic`, `NotReady`.
    """
    if name not in INTERNAL_TOPICS:
        raise InvalidTopic(f"{name!r} is not one of the cluster's own topics.")
    if name in table.topics:
        return None
    settings = TopicSettings()
    if name == DELAYED_TOPIC:
        settings = TopicSettings(max_message_bytes=BATCH_BYTES_MAX)  # that of their topic applies
    awaited = set(range(1, initial_size + 1)) - table.nodes.keys() - table.removed.keys()
    nodes = len(table.hosting_nodes())
    if nodes < DEFAULT_REPLICATION:
        nodes = min(DEFAULT_REPLICATION, nodes + len(awaited))
    replicas = 1 if nodes <= 2 and initial_size < 2 else max(1, size_for(table, nodes))
    _check_registered(table, name, replicas)
    infos = new_partitions(table, INTERNAL_PARTITIONS, replicas, down)
    return CreateTopic(TopicInfo(name, settings, infos))


def delete_topic(table: MetadataTable, name: str, seen_term: int = 0) -> DeleteTopic:
    """Delete a user's topic.

    seen_term: the highest known term of its partitions.
    """
    info = _user_topic(table, name)
    if name == SCHEMAS_TOPIC:
        raise InvalidTopic(
            f"{name} is the topic of the schema registry, and cannot be deleted: messages carry the"
            " ids of its schemas. Delete subjects through the registry."
        )
    # A later topic of this name needs higher leader epochs, so the base of these rises.
    return DeleteTopic(name, base_after(table, info, seen_term))


def assign_replicas(
    table: MetadataTable, *, topic: str, partition: int, nodes: Sequence[NodeId]
) -> AssignReplicas | None:
    """Place a partition on these nodes, preferred leader first. Returns None if it is there
    already.

    The leader of the partition then changes the members, one at a time. A node that no longer holds
    the partition keeps its term and vote, so that it cannot vote twice if it joins again.

    Raises `TopicNotFound`, `InvalidTopic`, `NotEnoughReplicas`.
    """
    partitions = _existing(table, topic).partitions
    if not 0 <= partition < len(partitions):
        raise InvalidTopic(f"Topic {topic!r} has {len(partitions)} partitions, no {partition}.")
    if not 1 <= len(set(nodes)) == len(nodes) <= REPLICATION_FACTOR_MAX:
        raise InvalidTopic(f"1 to {REPLICATION_FACTOR_MAX} different nodes can hold a partition.")
    unknown = [node for node in nodes if node not in table.nodes]
    if unknown:
        raise NotEnoughReplicas(f"Node {unknown[0]} is not registered.", node=unknown[0])
    _, log_id, present = partitions[partition]
    replicas = tuple(table.nodes[node].member for node in nodes)
    return None if present == replicas else AssignReplicas(log_id, replicas)


class Running(NamedTuple):
    """The program of one process.

    newest: the newest protocol that it speaks, which is the number of its release.
    program: its version.
    """

    newest: int
    program: str


def finalize(
    table: MetadataTable,
    running: Mapping[NodeId, Sequence[Running | None]],
    release: int = versions.NEWEST,
    without: Container[str] = (),
) -> Finalize | None:
    """Finalize the cluster at a release, so that no node can go back to an older one.

    Returns None if that is already done.

    running: the processes of each node, by shard; None for one that does not reply.
    without: names of nodes that need not reply.

    Raises `NotReady`, `UnsupportedVersion`.
    """
    if table.release >= release:
        return None
    wanted = versions.name_of(versions.NEWEST)
    for node, processes in sorted(running.items()):
        name = table.nodes[node].name
        for process in processes:
            if process is None and name in without:
                continue
            if process is None:
                raise NotReady(
                    f"{name} does not answer. Start it with release {wanted}. If its machine or"
                    f" disk is lost, start a new {name} with an empty data directory (`aegis"
                    " cluster up`, or `aegis node format --join` first). Then finalize again."
                    f" Or give it up: `aegis cluster finalize --without {name}`, then `aegis node"
                    f" decommission {name}`.",
                    node=name,
                )
            if process.newest < release:
                raise versions.node_too_old_error(name, process.program)
    return Finalize(release)


def missing_finalize_command(table: MetadataTable, release: int) -> Finalize | None:
    """Return the command that the log lacks if a node's data shows that it was finalized."""
    return Finalize(release) if table.release < release else None


def grant_producer_ids(table: MetadataTable) -> GrantProducerIds:
    return GrantProducerIds(table.next_producer_id, PRODUCER_ID_BLOCK)
