"""The groups in one partition of `__groups`, with their members and committed offsets.

All replicas apply the same commands and hold the same table. A late repeat of a commit is
recognised by its session and number, and changes nothing. The offsets of a transaction are kept
apart until its marker is in this log. Until then, no member starts to read there.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.command_log import SpeculativeStateMachine
from aegis_cluster.broker.groups.commands import (
    CODEC,
    NO_OFFSET_METADATA,
    AddPendingOffsets,
    ChangeMembers,
    CommitOffsets,
    Configure,
    DropGroup,
    DropMember,
    DropReport,
    ForgetTopics,
    GroupChange,
    GroupCommand,
    GroupMember,
    MarkGroupEmpty,
    OffsetMetadata,
    OffsetToCommit,
    Partitions,
    PutMember,
    SetTarget,
    StoreReport,
    member_from_fields,
    member_to_fields,
)
from aegis_cluster.broker.groups.hosted import NONE_HOSTED, HostedMembers
from aegis_cluster.broker.groups.positions import CommittedOffset, Positions
from aegis_cluster.errors import invariant
from aegis_cluster.ids import LogId, ProducerId, TopicPartition
from aegis_cluster.limits import KIB
from aegis_cluster.wire.messages.groups import numbers_by_topic, partitions_from

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.wire.messages.reports import ConsumerIdentity


GROUPS: Final = "groups"
POSITIONS: Final = "positions"
PENDING: Final = "pending"
CONFIGS: Final = "configs"
REPORTS: Final = "reports"
SLICE_GROUPS = 50
SLICE_POSITIONS = 1_000
SLICE_BYTES: Final = 64 * KIB
"""A slice (one chunk of a snapshot) ends with the row that lets it exceed this size."""


@dataclass(slots=True)
class Pending:
    """The offsets that one transaction will commit, by group and partition."""

    epoch: int
    positions: dict[tuple[str, TopicPartition], CommittedOffset] = field(default_factory=dict)


@dataclass(slots=True)
class StoredGroup:
    """One consumer group without its committed offsets.

    epoch: increases with every change of members, subscriptions or followed topics.
    target: the assignment for that epoch.
    partitions: the number of partitions of each followed topic at that epoch.
    first_seen: the number of partitions that a topic had when the group began to follow it. Later
        partitions are read from their beginning. Otherwise, messages from before their assignment
        would be lost.
    logs: the first partition's Raft log of each topic that the group has followed, when it last
        did.
    hosted: the Kafka clients, which a gateway coordinates. While there are any, `members` is empty.
    unused_ms: since when it is known to have had no member and no commit; 0 if that is not known.
    """

    name: str
    epoch: int = 0
    members: dict[str, GroupMember] = field(default_factory=dict)
    target: dict[str, Partitions] = field(default_factory=dict)
    partitions: dict[str, int] = field(default_factory=dict)
    first_seen: dict[str, int] = field(default_factory=dict)
    logs: dict[str, LogId] = field(default_factory=dict)
    hosted: HostedMembers = NONE_HOSTED
    unused_ms: int = 0

    def copy(self) -> StoredGroup:
        return StoredGroup(
            self.name,
            self.epoch,
            dict(self.members),
            dict(self.target),
            dict(self.partitions),
            dict(self.first_seen),
            dict(self.logs),
            self.hosted,
            self.unused_ms,
        )

    @property
    def size(self) -> int:
        """The number of members of either kind."""
        return len(self.members) + len(self.hosted.members)

    @property
    def is_settled(self) -> bool:
        """Whether every member holds exactly its target."""
        if self.hosted.members:
            return self.hosted.heading.settled
        return all(
            member.epoch == self.epoch
            and not member.revoking
            and member.assigned == self.target.get(name, frozenset())
            for name, member in self.members.items()
        )

    def holders(self) -> dict[TopicPartition, str]:
        """Return the holder of each partition, including partitions that are being given up."""
        holders: dict[TopicPartition, str] = {}
        for name, member in self.members.items():
            for held in member.held:
                invariant(held not in holders, "two members hold one partition", partition=held)
                holders[held] = name
        return holders

    def apply(self, command: GroupChange) -> None:
        match command:
            case ChangeMembers(_, host, change):
                self.hosted = self.hosted.after(host, change)
            case PutMember(_, member):
                self.members[member.name] = member
            case DropMember(_, name):
                self.members.pop(name, None)
                self.target.pop(name, None)
            case SetTarget(_, epoch, target, partitions, first_seen, logs):
                invariant(epoch > self.epoch, "a group's epoch rises", have=self.epoch, got=epoch)
                self.epoch = epoch
                self.target = dict(target)
                self.partitions = dict(partitions)
                self.first_seen |= first_seen
                self.logs |= logs
            case ForgetTopics(_, _, topics):
                for topic in topics:
                    self.partitions.pop(topic, None)
                    self.first_seen.pop(topic, None)
                    self.logs.pop(topic, None)

    def is_added_later(self, partition: TopicPartition) -> bool:
        """Whether the partition was created after the group began to follow its topic."""
        return partition.partition >= self.first_seen.get(partition.topic, partition.partition + 1)

    def has_left(self, partition: TopicPartition, log: LogId) -> bool:
        """Whether this log belonged to an older topic of the same name."""
        return log < self.logs.get(partition.topic, log)


class GroupTable:
    """The groups of one partition, by name."""

    def __init__(self) -> None:
        self.groups: dict[str, StoredGroup] = {}
        self._positions: dict[str, Positions] = {}
        self.pending: dict[ProducerId, Pending] = {}
        self.configs: dict[str, dict[str, str]] = {}
        """The configs by the names of groups, which need not exist. A change replaces all of a
        group's."""
        self.reports: dict[ConsumerIdentity, StoreReport] = {}

    def get(self, name: str) -> StoredGroup:
        """Return the group without its offsets, or an empty one."""
        return self.groups.get(name) or StoredGroup(name)

    def after(
        self, state: StoredGroup, commands: Sequence[GroupCommand], time_ms: int
    ) -> StoredGroup:
        """Return the group after these commands, without offsets, which no decision needs."""
        others = (CommitOffsets, AddPendingOffsets, MarkGroupEmpty, Configure)
        changes = [each for each in commands if not isinstance(each, others)]
        if changes:
            state = state.copy()
        for command in changes:
            if isinstance(command, DropGroup):
                state = StoredGroup(command.group)
            else:
                state.apply(command)
        return state

    def apply(self, command: GroupCommand | StoreReport | DropReport, time_ms: int) -> None:
        """Apply one committed command.

        time_ms: the append time of its frame.
        """
        match command:
            case CommitOffsets():
                self._commit(command, time_ms)
            case AddPendingOffsets():
                self._pend(command, time_ms)
            case DropGroup(name):
                self.groups.pop(name, None)
                self._positions.pop(name, None)
                self._drop_pending(name, self.pending_partitions(name))
            case ForgetTopics():
                self._forget(command)
            case MarkGroupEmpty(name):
                self.get(name).unused_ms = time_ms
            case Configure(name, changes):
                merged = self.configs.pop(name, {}) | changes
                if configs := {key: text for key, text in merged.items() if text is not None}:
                    self.configs[name] = configs
            case StoreReport(consumer_identity):
                self.reports[consumer_identity] = command
            case DropReport(consumer_identity):
                self.reports.pop(consumer_identity, None)
            case PutMember() | DropMember() | SetTarget() | ChangeMembers():
                self.group(command.group).apply(command)

    def group(self, name: str) -> StoredGroup:
        """Return the group for a command that uses it, and create it if necessary."""
        group = self.groups.get(name)
        if group is None:
            group = self.groups[name] = StoredGroup(name)
        group.unused_ms = 0
        return group

    def _commit(self, command: CommitOffsets, time_ms: int) -> None:
        self.group(command.group)
        rows = self._positions_to_change(command.group)
        session = command.session
        number = command.number
        for row, note in _noted(command):
            before = rows.get(row.topic_partition)
            if before is not None and _is_late(before, command):
                continue
            rows[row.topic_partition] = CommittedOffset(
                row.offset, row.log, time_ms, session, number, note
            )
        if not session or command.notes:
            self._drop_pending(command.group, {row.topic_partition for row in command.positions})

    def positions(self, group: str) -> Mapping[TopicPartition, CommittedOffset]:
        """Return the committed offsets of a group by partition."""
        positions = self._positions.get(group)
        return {} if positions is None else positions.rows

    def logs_of(self, group: str) -> set[LogId]:
        """Return the logs in which a group has committed offsets."""
        positions = self._positions.get(group)
        return set() if positions is None else positions.logs()

    def _forget(self, command: ForgetTopics) -> None:
        self.get(command.group).apply(command)
        if command.logs and command.group in self._positions:
            rows = self._positions_to_change(command.group)
            gone = set(command.logs)
            for partition in [key for key, row in rows.items() if row.log in gone]:
                del rows[partition]

    def _positions_to_change(self, group: str) -> dict[TopicPartition, CommittedOffset]:
        if group not in self._positions:
            self._positions[group] = Positions()
        return self._positions[group].to_change()

    def _pend(self, command: AddPendingOffsets, time_ms: int) -> None:
        self.group(command.group)
        pending = self.pending.get(command.producer)
        if pending is None or pending.epoch < command.epoch:
            pending = self.pending[command.producer] = Pending(command.epoch)
        if pending.epoch > command.epoch:
            return  # a client broke the protocol: this transaction has already ended here
        for row, note in _noted(command):
            before = pending.positions.get((command.group, row.topic_partition))
            if before is None or not _is_late(before, command):
                pending.positions[command.group, row.topic_partition] = CommittedOffset(
                    row.offset, row.log, time_ms, command.session, command.number, note
                )

    def _drop_pending(self, group: str, partitions: Iterable[TopicPartition]) -> None:
        """Drop a transaction's pending offsets after an administrator or a Kafka client has set
        others, as Kafka does."""
        for pending in self.pending.values():
            for partition in partitions:
                pending.positions.pop((group, partition), None)

    def pending_partitions(self, group: str) -> frozenset[TopicPartition]:
        """Return the partitions where an open transaction may still change the group's offset."""
        return frozenset(
            partition
            for pending in self.pending.values()
            for name, partition in pending.positions
            if name == group
        )

    def end_transaction(
        self, producer: ProducerId, epoch: int, time_ms: int, *, committed: bool
    ) -> None:
        """Apply a transaction's marker.

        epoch: the epoch of the transaction.
        """
        pending = self.pending.get(producer)
        if pending is None or pending.epoch > epoch:
            return
        del self.pending[producer]
        if not committed or pending.epoch < epoch:
            return
        for (group, partition), position in pending.positions.items():
            self._positions_to_change(group)[partition] = position._replace(time_ms=time_ms)

    # ---- snapshots

    def slices(self) -> Iterator[list[Any]]:
        """Yield the table as it is at the time of the call, in chunks for `add`."""
        groups = [group.copy() for _, group in sorted(self.groups.items())]
        positions = [(name, rows.capture()) for name, rows in sorted(self._positions.items())]
        pending = [
            (producer, offsets.epoch, sorted(offsets.positions.items()))
            for producer, offsets in sorted(self.pending.items())
        ]
        configs = _cut(sorted(self.configs.items()), SLICE_GROUPS, lambda row: len(row[0]))
        reports = [kept for _, kept in sorted(self.reports.items())]
        return chain(
            _slices(groups, positions, pending),
            ([CONFIGS, dict(some)] for some in configs),
            ([REPORTS, msgspec.to_builtins(kept)] for kept in reports),
        )

    def add(self, chunk: list[Any]) -> None:
        """Add one chunk from `slices`."""
        kind, *values = chunk
        if kind == GROUPS:
            for fields in values[0]:
                group = _group_from_fields(fields)
                self.groups[group.name] = group
            return
        if kind == CONFIGS:
            self.configs |= values[0]
            return
        if kind == REPORTS:
            self.apply(msgspec.convert(values[0], StoreReport), 0)
            return
        if kind == PENDING:
            producer, epoch, rows = values
            pending = self.pending.setdefault(ProducerId(producer), Pending(epoch))
            for group, topic, partition, *fields in rows:
                key = TopicPartition(topic, partition)
                pending.positions[group, key] = _pending_from_fields(fields)
            return
        self._positions.update({name: Positions(packed) for name, packed in values[0]})


class GroupStateMachine(SpeculativeStateMachine[GroupTable]):
    """The groups of one partition of `__groups`."""

    def __init__(self) -> None:
        super().__init__(GroupTable, CODEC.encode, CODEC.decode)

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return [(producer, offsets.epoch) for producer, offsets in self.table.pending.items()]

    def restored(self, restore: RestorePoint) -> None:
        """Drop all members, or the first new one would wait for their sessions to end."""
        for group in self.table.groups.values():
            for name in list(group.members):
                group.apply(DropMember(group.name, name))
            if group.hosted.members:
                group.hosted = group.hosted.after(group.hosted.host, group.hosted.expiry())

    def end_transaction(
        self, producer: ProducerId, epoch: int, time_ms: int, *, committed: bool
    ) -> None:
        """Commit or discard the offsets of a transaction."""
        self.table.end_transaction(producer, epoch, time_ms, committed=committed)


def _slices(
    groups: list[StoredGroup],
    positions: list[tuple[str, Callable[[], bytes]]],
    pending: list[tuple[ProducerId, int, list[tuple[tuple[str, TopicPartition], CommittedOffset]]]],
) -> Iterator[list[Any]]:
    for some in _cut(groups, SLICE_GROUPS, lambda group: group.hosted.state_bytes):
        yield [GROUPS, list(map(_group_to_fields, some))]
    packed: Iterator[list[Any]] = ([name, pack_now()] for name, pack_now in positions)
    for offsets in _cut(packed, len(positions), lambda row: len(row[1])):
        yield [POSITIONS, offsets]
    for producer, epoch, rows in pending:
        for part in _cut(rows, SLICE_POSITIONS, lambda row: len(row[0][0])):
            values = [[group, *key, *_pending_to_fields(row)] for (group, key), row in part]
            yield [PENDING, producer, epoch, values]


def _cut[T](rows: Iterable[T], count: int, size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Yield so many rows at a time, or fewer if they are large."""
    part: list[T] = []
    size = 0
    for row in rows:
        part.append(row)
        size += size_of(row)
        if len(part) >= count or size >= SLICE_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part


def _noted(
    command: CommitOffsets | AddPendingOffsets,
) -> Iterator[tuple[OffsetToCommit, OffsetMetadata]]:
    return zip(command.positions, command.notes or repeat(NO_OFFSET_METADATA), strict=False)


def _pending_to_fields(position: CommittedOffset) -> list[Any]:
    *fields, note = position
    return fields if note == NO_OFFSET_METADATA else [*fields, *note]


def _pending_from_fields(fields: list[Any]) -> CommittedOffset:
    offset, log, time_ms, session, number, *note = fields
    return CommittedOffset(
        offset, log, time_ms, session, number, OffsetMetadata(*note) if note else NO_OFFSET_METADATA
    )


def _is_late(before: CommittedOffset, command: CommitOffsets | AddPendingOffsets) -> bool:
    """Whether the same process has already committed something newer."""
    same = bool(command.session) and before.session == command.session
    return same and command.number <= before.number


def _group_to_fields(group: StoredGroup) -> list[Any]:
    return [
        group.name,
        group.epoch,
        [member_to_fields(member) for _, member in sorted(group.members.items())],
        {name: numbers_by_topic(held) for name, held in sorted(group.target.items())},
        dict(sorted(group.partitions.items())),
        dict(sorted(group.first_seen.items())),
        dict(sorted(group.logs.items())),
        *([group.hosted.to_fields()] if group.hosted.revision or group.unused_ms else []),
        *([group.unused_ms] if group.unused_ms else []),
    ]


def _group_from_fields(fields: list[Any]) -> StoredGroup:
    name, epoch, members, target, partitions, first_seen, *later = fields
    stored = map(member_from_fields, members)
    return StoredGroup(
        name,
        epoch,
        {member.name: member for member in stored},
        {member: partitions_from(held) for member, held in target.items()},
        dict(partitions),
        dict(first_seen),
        dict(later[0]) if later else {},
        HostedMembers.from_fields(later[1]) if later[1:] else NONE_HOSTED,
        *later[2:3],
    )
