"""The state built from the log of `__cluster/0`: nodes, topics, users, and the next free numbers.

Every replica applies the same commands and has the same table. A correct controller never writes a
command that contradicts the table, so such a command stops the process.

The rule it protects: a command costs as much as it changes. Partitions change only in `put_topic`
and `_drop_topic`, which keep the counts and note the change for those who follow the table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from aegis_cluster import versions
from aegis_cluster.basics.changes import ChangedKeys
from aegis_cluster.cluster.metadata import (
    AlterTopic,
    AssignReplicas,
    ChangeGrants,
    ChangeGrowth,
    ChangeNotes,
    ChangeRules,
    ChangeTokens,
    Command,
    CreateTopic,
    DeleteTopic,
    Finalize,
    GrantProducerIds,
    IssueKey,
    MoveReplicas,
    NodeState,
    NoteFailedBackup,
    Recover,
    Recovery,
    RegisterNode,
    RemoveNode,
    RemoveUser,
    ReplaceMember,
    RevokeKeys,
    SetFollowing,
    SetLastBackup,
    SetMode,
    SetMoveRate,
    SetNodeState,
    SetQuotas,
    SetRebalancing,
    SetStoreMark,
    SetUser,
)
from aegis_cluster.cluster.stored_fields import (
    Rows,
    declarations,
    keyed,
    pairs,
    read_slice,
    stored,
    write_slices,
)
from aegis_cluster.errors import invariant
from aegis_cluster.ids import METADATA_LOG, NO_INDEX, LogId, LogIndex, Member, NodeId, ProducerId
from aegis_cluster.limits import DEFAULT_REPLICATION, RULES_AT_ONCE_MAX
from aegis_cluster.security.acl.grants import Grant
from aegis_cluster.security.acl.model import Mode, Rule
from aegis_cluster.security.acl.table import Acls
from aegis_cluster.wire.descriptions import (
    NodeInfo,
    PartitionInfo,
    TopicInfo,
    TopicSettings,
    node_from_fields,
    node_to_fields,
    partitions_from_fields,
    topic_from_fields,
    topic_to_fields,
)
from aegis_cluster.wire.messages.notes import Note
from aegis_cluster.wire.messages.quotas import Entity, Quota
from aegis_cluster.wire.messages.tokens import Token
from aegis_cluster.wire.messages.users import User, user_to_fields
from aegis_cluster.wire.protocol import convert

SLICE_ENTRIES = 500
"""The most partitions, users, or logs with other initial members, in one slice (chunk) of a
snapshot."""

_NODES = keyed("node", node_to_fields, node_from_fields)._replace(is_few=True)
_STATES = pairs(NodeState)._replace(is_few=True)
_USERS = keyed("name", user_to_fields, partial(convert, User))
_QUOTAS = keyed("entity", tuple, partial(convert, Quota))._replace(order=list)
_GRANTS = Rows(lambda grant, _: grant, lambda row: (convert(Grant, row), None))
_NAMES = Rows(lambda name, _: name, lambda row: (convert(str, row), None))
_MEMBERS = Rows(
    lambda log_id, members: [log_id, *map(list, members)],
    lambda row: (row[0], tuple(Member(*member) for member in row[1:])),
)


@dataclass(eq=False, repr=False)
class MetadataTable:
    """Nodes, topics and users. Copies, snapshots and restores follow the declarations of the
    fields, so a new field is one line here. A new slice is a new format; see `versions`."""

    index: LogIndex = stored(NO_INDEX, "table", is_restored=False)
    """The log index of the last applied command."""
    next_log_id: LogId = stored(LogId(METADATA_LOG + 1), "table", is_restored=True)
    next_producer_id: ProducerId = stored(ProducerId(1), "table", is_restored=True)
    nodes: dict[NodeId, NodeInfo] = stored({}, "nodes", _NODES, is_restored=False)
    topics: dict[str, TopicInfo] = stored({}, "topics", is_restored=False)
    """A restore places the topics on its new nodes."""
    _initial_members: dict[LogId, tuple[Member, ...]] = stored(
        {}, "founders", _MEMBERS, is_restored=False
    )
    """The first voters of logs whose members have changed since."""
    release: int = stored(versions.FIRST, "release", is_restored=False)
    """The release that the cluster has irreversibly upgraded to (finalized); see `versions`."""
    users: dict[str, User] = stored({}, "users", _USERS, is_restored=True)
    acls: Acls = stored(Acls(), "rights", is_restored=True)
    grants: dict[Grant, None] = stored({}, "grants", _GRANTS, is_restored=True)
    revoked_keys: dict[str, str] = stored({}, "revoked_keys", pairs(str), is_restored=True)
    """The public keys of removed users, each with its user."""
    failed_backups: int = stored(0, "failed_backups", is_restored=False)
    """The number of failed backups since the last backup that has finished."""
    quotas_index: int = stored(0, "quotas", is_restored=False)
    quotas: dict[Entity, Quota] = stored({}, "quotas", _QUOTAS, is_restored=True)
    moves: dict[LogId, tuple[Member, ...]] = stored({}, "moves", _MEMBERS, is_restored=False)
    """For each partition that is on its way to its replicas, those that it had before."""
    recoveries: dict[LogId, Recovery] = stored({}, "recoveries", pairs(Recovery), is_restored=False)
    """The last recovery of each log that has lost its majority."""
    factors: dict[str, int] = stored({}, "factors", pairs(int), is_restored=False)
    """For topics that have lost replicas with nodes that were given up, how many they had."""
    tokens: dict[str, Token] = stored({}, "tokens", pairs(Token), is_restored=True)
    states: dict[NodeId, NodeState] = stored({}, "states", _STATES, is_restored=False)
    """The nodes that are not just active."""
    removed: dict[NodeId, NodeInfo] = stored({}, "removed", _NODES, is_restored=False)
    is_rebalancing: bool = stored(False, "moving", is_restored=False)
    move_rate: int = stored(0, "moving", is_restored=False)
    epoch_base: int = stored(0, "epochs", is_restored=True)
    """The base of the leader epochs of new topics; see `leader_epochs`."""
    last_backup_ms: int = stored(0, "backup", is_restored=False)
    issued_keys: dict[str, str] = stored({}, "issued_keys", pairs(str), is_restored=True)
    """The public keys of credentials, each with its user."""
    following: dict[str, None] = stored({}, "following", _NAMES, is_restored=False)
    """The topics that get more replicas as nodes are added; see `following`."""
    notes: dict[str, Note] = stored({}, "notes", pairs(Note), is_restored=False)
    store_mark: str = stored("", "store_mark", is_restored=False)
    """The cluster id for which remote storage has a mark. A copy of the cluster has another id."""
    first_checked_log: LogId = stored(LogId(METADATA_LOG + 1), "key_checks", is_restored=True)
    """Topics with lower logs are from before the key checks; see `partitioners`."""

    # These are computed from the topics.
    _by_log: dict[LogId, tuple[str, int]] = stored({}, None, is_restored=False)
    """The topic and the number of each log's partition."""
    replica_counts: Counter[Member] = stored(Counter(), None, is_restored=False)
    """The number of replicas of each member that has any."""
    leads: Counter[Member] = stored(Counter(), None, is_restored=False)
    """The number of partitions that prefer a member as their leader."""
    own_topics: set[str] = stored(set(), None, is_restored=False)
    """The topics whose number of replicas the cluster chooses; see `internal_logs`."""
    widths: Counter[int] = stored(Counter(), None, is_restored=False)
    """The number of other topics with each replication factor."""

    def __post_init__(self) -> None:
        self.begin_changes()

    def begin_changes(self) -> None:
        self.changed_topics: ChangedKeys[str] = ChangedKeys(self.index)
        """The topics that were created, altered, moved or deleted, by the index of the command."""
        self.changed_logs: ChangedKeys[LogId] = ChangedKeys(self.index)
        """The logs that were created, moved or deleted, or whose topic has other settings."""

    def apply(self, index: LogIndex, command: Command) -> None:
        """Apply one committed command. `index` must be higher than in the last call."""
        invariant(index > self.index, "metadata applied twice", have=self.index, got=index)
        self.index = self.changed_topics.version = self.changed_logs.version = index
        was_moving = self.is_moving
        match command:
            case RegisterNode(info):
                self._put_node(info)
            case ReplaceMember(info, old):
                self._put_node(info)
                self._replace(old, info.member)
            case CreateTopic(info, is_following):
                self._add_topic(info)
                self._set_following([info.name], is_following=is_following)
            case SetFollowing(names, is_following):
                self._set_following(names, is_following=is_following)
            case AlterTopic(name, settings, first, added, moved):
                self._move(moved)
                self._alter_topic(name, settings, partitions_from_fields(added, first=first))
                if moved:
                    self.factors.pop(name, None)
            case ChangeGrowth(name, growth, added):
                invariant(name in self.topics, "growing topic was not there", topic=name)
                info = self.topics[name] = replace(self.topics[name], growth=growth)
                new = partitions_from_fields(added, first=len(info.partitions))
                self._alter_topic(name, info.settings, new)
            case SetLastBackup(time_ms):
                self.last_backup_ms = time_ms
                self.failed_backups = 0
            case SetStoreMark(cluster_id):
                self.store_mark = cluster_id
            case NoteFailedBackup():
                self.failed_backups += 1
            case DeleteTopic(name, epoch_base):
                self.epoch_base = epoch_base or self.epoch_base
                self.factors.pop(name, None)
                self._drop_topic(name)
            case AssignReplicas(log_id, replicas):
                self._move([(log_id, replicas)])
            case GrantProducerIds(first, count):
                invariant(first >= self.next_producer_id, "producer ids granted twice", first=first)
                self.next_producer_id = ProducerId(first + count)
            case Finalize(release):
                self.finalize(release)
            case (
                SetUser()
                | RemoveUser()
                | ChangeTokens()
                | ChangeNotes()
                | RevokeKeys()
                | IssueKey()
            ):
                self._apply_to_users(command)
            case ChangeRules() | ChangeGrants() | SetMode():
                self._apply_to_acls(command)
            case SetQuotas(quotas):
                after = self.quotas | {quota.entity: quota for quota in quotas}
                self.quotas = {entity: q for entity, q in after.items() if q.write or q.read}
                self.quotas_index = index
            case Recover(recoveries, moved):
                self.recoveries |= {recovery.log_id: recovery for recovery in recoveries}
                self._move(moved)
            case _:
                self._apply_to_moves(command)
        if was_moving and not self.is_moving:
            self.move_rate = 0

    def finalize(self, release: int) -> None:
        if self.release < versions.PARTITIONERS.since <= release:
            self.first_checked_log = self.next_log_id
        self.release = max(self.release, release)

    def _set_following(self, names: Iterable[str], *, is_following: bool) -> None:
        for name in names:
            if is_following:
                self.following[name] = None
            else:
                self.following.pop(name, None)

    def _put_node(self, info: NodeInfo) -> None:
        known = self.nodes.get(info.node)
        self.nodes[info.node] = info
        is_new_key = info.gateway_key != (known.gateway_key if known else "")
        if is_new_key and self.acls.mode is not Mode.OFF:
            self.acls.change(self.index, self.acls.mode)  # its gateways see all from now on

    def _apply_to_users(self, command: Command) -> None:
        match command:
            case SetUser(user):
                self.users[user.name] = user
            case RemoveUser(name):
                invariant(name in self.users, "removed user was not there", user=name)
                del self.users[name]
                self.tokens = {key: kept for key, kept in self.tokens.items() if kept.user != name}
            case ChangeTokens(tokens, token_ids):
                self.tokens |= {token.id: token for token in tokens}
                for token_id in token_ids:
                    del self.tokens[token_id]
            case ChangeNotes(notes, keys):
                for key in keys:
                    del self.notes[key]
                self.notes |= {note.key: note for note in notes}
            case RevokeKeys(name, keys):
                self.revoked_keys |= dict.fromkeys(keys, name)
            case IssueKey(name, public):
                self.issued_keys[public] = name

    def _apply_to_acls(self, command: Command) -> None:
        match command:
            case ChangeGrants(recorded, forgotten):
                for grant in forgotten:
                    del self.grants[grant]
                self.grants |= dict.fromkeys(recorded)
            case ChangeRules(added, removed):
                self.acls.change(self.index, self.acls.mode, added, removed)
            case SetMode(mode):
                self.acls.change(self.index, mode)

    def _apply_to_moves(self, command: Command) -> None:
        match command:
            case SetNodeState(node, NodeState.ACTIVE):
                self.states.pop(node, None)
            case SetNodeState(node, state):
                self.states[node] = state
            case RemoveNode(node):
                self.removed[node] = self.nodes.pop(node)
                self.states.pop(node, None)
            case MoveReplicas(begun, ended):
                for log_id in ended:
                    del self.moves[log_id]
                for log_id, _ in begun:
                    self.moves.setdefault(log_id, self._partition(log_id).replicas)
                self._move(begun)
            case SetRebalancing(is_on):
                self.is_rebalancing = is_on
            case SetMoveRate(rate):
                self.move_rate = rate
            case _:
                invariant(False, "metadata command without an effect", command=command)

    def state_of(self, node: NodeId) -> NodeState:
        return self.states.get(node, NodeState.ACTIVE)

    def hosting_nodes(self) -> list[NodeInfo]:
        """Return the nodes that may hold replicas, by id: those that have run, and do not leave."""
        nodes = sorted(item for item in self.nodes.items() if item[1].boot_id)
        return [info for node, info in nodes if self.states.get(node) is not NodeState.LEAVING]

    def may_lead(self, node: NodeId) -> bool:
        """Whether the node is neither drained nor leaving."""
        return self.states.get(node) not in (NodeState.DRAINING, NodeState.LEAVING)

    @property
    def is_moving(self) -> bool:
        """Whether replicas move, or are about to."""
        return bool(self.moves) or self.is_rebalancing or NodeState.LEAVING in self.states.values()

    def topic_of(self, log_id: LogId) -> TopicInfo | None:
        """Return the topic of this log, or None if it was deleted or is unknown."""
        where = self._by_log.get(log_id)
        return None if where is None else self.topics[where[0]]

    def partition_of(self, log_id: LogId) -> tuple[TopicInfo, PartitionInfo] | None:
        """Return the topic and partition of this log, or None if it was deleted or is unknown."""
        where = self._by_log.get(log_id)
        if where is None:
            return None
        topic = self.topics[where[0]]
        return topic, topic.partitions[where[1]]

    def logs(self) -> Collection[LogId]:
        """Return the logs of all partitions."""
        return self._by_log.keys()

    def initial_members_of(self, log_id: LogId) -> tuple[Member, ...]:
        """Return the first voters of the log. Members that came later join as learners."""
        return self._initial_members.get(log_id, self._partition(log_id).replicas)

    def _partition(self, log_id: LogId) -> PartitionInfo:
        name, number = self._by_log[log_id]
        return self.topics[name].partitions[number]

    def _replace(self, old: Member, new: Member) -> None:
        """Replace `old` by `new` in all partitions with another replica to copy from."""
        self._move(
            (log_id, tuple(new if member == old else member for member in replicas))
            for topic in (self.topics.values() if old in self.replica_counts else ())
            for _, log_id, replicas in topic.partitions
            if old in replicas and len(replicas) > 1  # a single replica has no other copy
        )

    def _move(self, placements: Iterable[tuple[LogId, tuple[Member, ...]]]) -> None:
        """Give logs other members."""
        moved: dict[str, dict[int, PartitionInfo]] = {}
        for log_id, replicas in placements:
            self._initial_members[log_id] = self.initial_members_of(log_id)
            name, number = self._by_log[log_id]
            moved.setdefault(name, {})[number] = PartitionInfo(number, log_id, replicas)
        for name, by_number in moved.items():
            partitions = list(self.topics[name].partitions)
            for number, partition in by_number.items():
                partitions[number] = partition
            topic = replace(self.topics[name], partitions=tuple(partitions))
            self.put_topic(topic, by_number.values())

    def _add_topic(self, info: TopicInfo) -> None:
        invariant(info.name not in self.topics, "topic created twice", topic=info.name)
        self._take_log_ids(info.partitions)
        self.put_topic(info, info.partitions)

    def _alter_topic(
        self, name: str, settings: TopicSettings, added: tuple[PartitionInfo, ...]
    ) -> None:
        invariant(name in self.topics, "altered topic was not there", topic=name)
        info = self.topics[name]
        numbers = [partition.partition for partition in added]
        count = len(info.partitions)
        invariant(numbers == list(range(count, count + len(added))), "partitions with a gap")
        self._take_log_ids(added)
        altered = replace(info, settings=settings, partitions=info.partitions + added)
        self.put_topic(altered, added if settings == info.settings else altered.partitions)

    def put_topic(self, info: TopicInfo, changed: Collection[PartitionInfo]) -> None:
        """Add or replace a topic.

        changed: its partitions that are new or different.
        """
        before = self.topics[info.name].partitions if info.name in self.topics else ()
        if before:
            self._count_topic(self.topics[info.name], -1)
        self.topics[info.name] = info
        self._count_topic(info, 1)
        if info.replication_factor >= DEFAULT_REPLICATION:
            self.following.pop(info.name, None)
        for partition in changed:
            self._count(partition, 1)
            if partition.partition < len(before):
                self._count(before[partition.partition], -1)
            self._by_log[partition.log_id] = info.name, partition.partition
        self._note(info.name, changed)

    def _count_topic(self, info: TopicInfo, step: int) -> None:
        # The user has chosen the replication factor.
        if info.role.replicas == "user":
            _add(self.widths, info.replication_factor, step)
        elif step > 0:
            self.own_topics.add(info.name)
        else:
            self.own_topics.remove(info.name)

    def _count(self, partition: PartitionInfo, step: int) -> None:
        for member in partition.replicas:
            _add(self.replica_counts, member, step)
        _add(self.leads, partition.replicas[0], step)

    def _note(self, topic: str, changed: Iterable[PartitionInfo]) -> None:
        self.changed_topics.note([topic], len(self._by_log))
        self.changed_logs.note((partition.log_id for partition in changed), len(self._by_log))

    def _take_log_ids(self, partitions: Sequence[PartitionInfo]) -> None:
        for partition in partitions:
            invariant(
                partition.log_id >= self.next_log_id, "log used twice", log_id=partition.log_id
            )
            self.next_log_id = LogId(partition.log_id + 1)

    def _drop_topic(self, name: str) -> None:
        invariant(name in self.topics, "deleted topic was not there", topic=name)
        self._count_topic(self.topics[name], -1)
        self.following.pop(name, None)
        partitions = self.topics.pop(name).partitions
        for partition in partitions:
            del self._by_log[partition.log_id]
            self._initial_members.pop(partition.log_id, None)
            self.moves.pop(partition.log_id, None)
            self.recoveries.pop(partition.log_id, None)
            self._count(partition, -1)
        self._note(name, partitions)

    def copy(self) -> MetadataTable:
        """Return an equal table, without the past changes. Its immutable values are shared."""
        names = declarations(MetadataTable)
        return MetadataTable(**{name: copy(getattr(self, name)) for name in names})

    def restored(self) -> MetadataTable:
        """Return a table with only the fields that survive a restore."""
        names = (name for name, field in declarations(MetadataTable).items() if field.is_restored)
        return MetadataTable(**{name: copy(getattr(self, name)) for name in names})

    def slices(self) -> Iterator[list[Any]]:
        """Return the table's current state in chunks of bounded size that msgpack can encode.

        A topic with many partitions is split over several chunks. `TableLoader` reads them.
        """
        now = self.copy()
        topics = now.topic_slices()
        acls = _acls_to_chunks(now.acls)
        return write_slices(now, SLICE_ENTRIES, topics=topics, rights=acls)

    def topic_slices(self) -> Iterator[list[Any]]:
        run: list[TopicInfo] = []
        size = 0
        for _, topic in sorted(self.topics.items()):
            for chunk in _topic_chunks(topic):
                if run and size + len(chunk.partitions) > SLICE_ENTRIES:
                    yield ["topics", *map(topic_to_fields, run)]
                    run = []
                    size = 0
                run.append(chunk)
                size += len(chunk.partitions)
        yield ["topics", *map(topic_to_fields, run)]


class TableLoader:
    """Builds a table from its slices, added in order."""

    def __init__(self) -> None:
        self.table = MetadataTable()

    def add(self, chunk: list[Any]) -> None:
        """Add a slice. Raises `PeerViolation`, `TypeError` or `ValueError` if it is malformed."""
        kind, *values = chunk
        table = self.table
        match kind:
            case "topics":
                for topic in map(topic_from_fields, values):
                    whole = _joined(table.topics.get(topic.name), topic)
                    table.put_topic(whole, whole.partitions[-len(topic.partitions) :])
            case "rights":
                version, mode = values
                table.acls = Acls(Mode(mode), (), convert(int, version))
            case "rules":
                table.acls.rules.change(convert(list[Rule], values), ())
            case _:
                read_slice(table, kind, values)
        table.begin_changes()  # the commands that led here are not known


def _add[K](counts: Counter[K], key: K, step: int) -> None:
    counts[key] += step
    if not counts[key]:
        del counts[key]


def _acls_to_chunks(acls: Acls) -> Iterator[list[Any]]:
    if acls.version:  # older releases do not know these chunks
        yield ["rights", acls.version, acls.mode.value]
    rules = list(acls.rules)
    for start in range(0, len(rules), RULES_AT_ONCE_MAX):
        some = rules[start : start + RULES_AT_ONCE_MAX]
        yield ["rules", *(list(map(str, rule)) for rule in some)]


def _topic_chunks(topic: TopicInfo) -> Iterator[TopicInfo]:
    for start in range(0, len(topic.partitions), SLICE_ENTRIES):
        yield replace(topic, partitions=topic.partitions[start : start + SLICE_ENTRIES])


def _joined(first: TopicInfo | None, rest: TopicInfo) -> TopicInfo:
    """Join a topic and a later chunk of it, whose partitions are numbered from 0."""
    if first is None:
        return rest
    count = len(first.partitions)
    more = tuple(p._replace(partition=count + p.partition) for p in rest.partitions)
    return replace(first, partitions=first.partitions + more)
