"""Answers the requests that commit, read and delete a group's offsets.

The rule it protects: a member's commit names its epoch and its host (the gateway that runs the
group's protocol), and the coordinator checks both when it appends. So a commit that was under way
during a rebalance or a failover is not stored on a decision that no longer holds.

An offset's note is Kafka's commit metadata. `txn` names a transaction by producer id, epoch and
serial, its number within that epoch. Natives are members that are not Kafka clients.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import starmap
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.errors import AegisError, GroupNotEmpty, MemberFenced, OutcomeUnknown
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode, Refusal, coordinator_code_of
from aegis_cluster.kafka.groups.consumer import ConsumerGroup, topic_key
from aegis_cluster.kafka.groups.host import COORDINATOR_TIMEOUT_S, GroupHost, GroupHosts
from aegis_cluster.kafka.groups.protocol import CONSUMER, Sender, check_name
from aegis_cluster.kafka.groups.topics import Topics
from aegis_cluster.kafka.messages.groups import (
    OffsetCommitRequest,
    OffsetCommitResponse,
    OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
    OffsetDeleteRequest,
    OffsetDeleteResponse,
    OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
    OffsetFetchRequest,
    OffsetFetchRequestGroup,
    OffsetFetchResponse,
    OffsetFetchResponseGroup,
    OffsetFetchResponsePartition,
    OffsetFetchResponseTopic,
)
from aegis_cluster.kafka.messages.transactions import (
    TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition,
    TxnOffsetCommitResponseTopic,
)
from aegis_cluster.kafka.offsets_topic import OFFSETS_TOPIC, is_offsets_partition
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.kafka.transactions import steps
from aegis_cluster.limits import KAFKA_OFFSET_NOTE_BYTES_MAX, TOPIC_NAME_CHARS_MAX
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.base import PartitionItem
from aegis_cluster.wire.messages.groups import NO_POSITION, AskOffsets, GroupPosition
from aegis_cluster.wire.messages.hosted import AskMembers, CommitHosted, OffsetWithMetadata, Summary
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.messages.groups import OffsetCommitRequestTopic
    from aegis_cluster.kafka.messages.transactions import TxnOffsetCommitRequestTopic
    from aegis_cluster.kafka.security.access import Access

    Codes = dict[TopicPartition, ErrorCode]
    Within = tuple[int, int, int]
    """A transaction: its producer's id and epoch, and its serial."""


ROW_BYTES: Final = 64
"""The most bytes of a position in a request, besides its texts."""
OFFSETS_AT_ONCE: Final = 500
"""The coordinator's reply has space for so many offsets with the longest notes."""
TRIES_MAX: Final = 3
_DELETED: Final = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
_EPOCH_CHANGED: Final = ErrorCode.STALE_MEMBER_EPOCH
"""The error for an offset whose member had another epoch when the coordinator got it."""
# The errors about the sender's membership in the group.
_OF_MEMBERS: Final = (
    ErrorCode.ILLEGAL_GENERATION,
    ErrorCode.UNKNOWN_MEMBER_ID,
    ErrorCode.REBALANCE_IN_PROGRESS,
    ErrorCode.FENCED_INSTANCE_ID,
    ErrorCode.STALE_MEMBER_EPOCH,
)


class Offset(NamedTuple):
    """The offset that a client commits in one partition."""

    offset: int = NO_POSITION
    leader_epoch: int = -1
    note: str = ""


# ---- commits


async def offset_commit(
    gateway: Gateway, caller: Caller, request: OffsetCommitRequest
) -> OffsetCommitResponse:
    epoch = request.generation_id_or_member_epoch
    sender = Sender(request.member_id, request.group_instance_id, epoch)
    access = access_of(gateway, caller, request)
    offsets = _offsets_in(request.topics)
    if access.may(Kind.GROUP, request.group_id):
        codes = _take_refused(access, offsets)
        if offsets or not codes:
            codes |= await _commit_as(gateway, request.group_id, sender, offsets)
        if not request.member_id and ErrorCode.NONE in codes.values():  # as a reset does
            access.record(
                Kind.GROUP, request.group_id, ", ".join(sorted({at.topic for at in offsets}))
            )
    else:
        codes = dict.fromkeys(offsets, ErrorCode.GROUP_AUTHORIZATION_FAILED)
    topics = _by_topic(codes, OffsetCommitResponseTopic, OffsetCommitResponsePartition)
    return OffsetCommitResponse(topics=topics)


async def txn_offset_commit(
    gateway: Gateway, caller: Caller, request: TxnOffsetCommitRequest
) -> TxnOffsetCommitResponse:
    """Commit offsets that count once the producer's transaction is committed."""
    group = request.group_id
    offsets = _offsets_in(request.topics)
    sender = Sender(request.member_id, request.group_instance_id, request.generation_id)
    producer = request.producer_id
    epoch = request.producer_epoch
    access = access_of(gateway, caller, request)
    codes: Codes = {}
    try:
        access.require(Kind.TRANSACTIONAL_ID, request.transactional_id)
        access.require(Kind.GROUP, group)
        codes = _take_refused(access, offsets)
        if offsets or not codes:
            check_name(group, may_be_empty=True)
            serial = await steps.open_serial(gateway, caller, request)
            codes |= await _commit_as(gateway, group, sender, offsets, (producer, epoch, serial))
    except (AegisError, Refusal) as error:
        codes |= dict.fromkeys(offsets, coordinator_code_of(error))
    topics = _by_topic(codes, TxnOffsetCommitResponseTopic, TxnOffsetCommitResponsePartition)
    return TxnOffsetCommitResponse(topics=topics)


def _offsets_in(
    topics: Sequence[OffsetCommitRequestTopic | TxnOffsetCommitRequestTopic],
) -> dict[TopicPartition, Offset]:
    return {
        TopicPartition(topic.name, row.partition_index): Offset(
            max(row.committed_offset, NO_POSITION),
            row.committed_leader_epoch,
            row.committed_metadata or "",
        )
        for topic in topics
        for row in topic.partitions
    }


def _take_refused(access: Access, offsets: dict[TopicPartition, Offset]) -> Codes:
    """Take out the offsets in topics for which the user lacks the right, and return their codes."""
    topics = access.refused(Kind.TOPIC, (partition.topic for partition in offsets))
    refused = [partition for partition in offsets if partition.topic in topics]
    for partition in refused:
        del offsets[partition]
    return dict.fromkeys(refused, ErrorCode.TOPIC_AUTHORIZATION_FAILED)


def _by_topic[T](codes: Codes, topic_row: Callable[..., T], row: Callable[..., object]) -> list[T]:
    rows: dict[str, list[object]] = {}
    for (topic, partition), code in codes.items():
        rows.setdefault(topic, []).append(row(partition, code))
    return list(starmap(topic_row, rows.items()))


async def _commit_as(
    gateway: Gateway,
    group: str,
    sender: Sender,
    offsets: Mapping[TopicPartition, Offset],
    txn: Within | None = None,
) -> Codes:
    """Commit for a member or a non-member, and return the code of each offset. If the member's
    epoch ends before they are stored, the group decides on them again."""
    codes: Codes = {}
    try:
        await _renew_topics(gateway)
        for _ in range(TRIES_MAX):
            commit, outdated = await _admit(gateway, group, sender, offsets, txn)
            codes |= {at: _DELETED for at in offsets if at.topic in outdated}
            offsets = {at: offset for at, offset in offsets.items() if at.topic not in outdated}
            codes |= await _commit(gateway, commit, offsets)
            offsets = {at: offsets[at] for at in offsets if codes[at] == _EPOCH_CHANGED}
            if not offsets:
                break
        return codes | dict.fromkeys(offsets, ErrorCode.NOT_COORDINATOR)
    except (AegisError, Refusal) as error:
        code = coordinator_code_of(error)
        return codes | dict.fromkeys(offsets, code) | _unknown(gateway, offsets, code)


def _unknown(gateway: Gateway, partitions: Iterable[TopicPartition], code: ErrorCode) -> Codes:
    """Kafka looks at the partitions before it looks at the member."""
    if code not in _OF_MEMBERS:
        return {}
    topics = gateway.state(Topics)
    codes = {partition: _check_offset(topics, partition, Offset()) for partition in partitions}
    return {partition: code for partition, code in codes.items() if code}


async def _renew_topics(gateway: Gateway) -> None:
    """An offset for the log of a topic that was just deleted and created again would be lost."""
    await gateway.state(Topics).renew(gateway.cluster.now() + COORDINATOR_TIMEOUT_S, now=True)


async def _admit(
    gateway: Gateway,
    group: str,
    sender: Sender,
    partitions: Iterable[TopicPartition],
    txn: Within | None,
) -> tuple[CommitHosted, set[str]]:
    """Return a commit of this sender, without offsets. Raises `Refusal`.

    Also returns the topics that were created again since it got them. Its offsets in the old ones
    would skip records of the new.
    """
    known = gateway.state(Topics).known
    hosts = gateway.state(GroupHosts)
    keys = (
        TopicPartition(topic_key(name, known[name][0]), number)
        for name, number in partitions
        if name in known and 0 <= number < known[name][1]
    )
    commit = CommitHosted(group, "", "", 0, 0, (), *txn or ())

    def check(host: GroupHost, _: object) -> tuple[CommitHosted, set[str]]:
        if sender.epoch < 0 and not host.group.members:
            return commit, set()  # a client of KIP-848 has a name before it joins
        epoch = host.group.check_commit(sender, keys, host.now_ms, in_transaction=txn is not None)
        number = next(host.numbers)
        admitted = replace(commit, host=host.token, member=sender.name, epoch=epoch, number=number)
        return admitted, host.group.outdated(sender.name, known)

    check_name(group, may_be_empty=True)
    if sender.name or sender.epoch >= 0:
        # The coordinator checks the commit itself, so the host need not confirm its role first.
        return await hosts.ask(group, check, is_fenced_later=True)
    return commit, set()


async def _commit(
    gateway: Gateway, commit: CommitHosted, offsets: Mapping[TopicPartition, Offset]
) -> Codes:
    """Store offsets in the topics as they were last renewed, and return the code of each."""
    cluster = gateway.cluster
    topics = gateway.state(Topics)
    deadline = cluster.now() + COORDINATOR_TIMEOUT_S
    codes = {key: _check_offset(topics, key, offset) for key, offset in offsets.items()}
    rows = [
        OffsetWithMetadata(*key, log, **offset._asdict())
        for key, offset in offsets.items()
        if not codes[key]
        and (log := topics.log_of(key)) is not None
        # A reader of the empty `OFFSETS_TOPIC` commits its beginning, which need not be stored.
        and key.topic != OFFSETS_TOPIC
    ]
    stored: set[TopicPartition] = set()
    try:
        for part in _parts(rows):
            await ask_coordinator(cluster, replace(commit, positions=part), deadline)
            stored.update(row.topic_partition for row in part)
    except AegisError as error:
        failed = _commit_code(error)
        return {key: code if key in stored else code or failed for key, code in codes.items()}
    return codes


def _check_offset(topics: Topics, partition: TopicPartition, offset: Offset) -> ErrorCode:
    if topics.log_of(partition) is None and not is_offsets_partition(*partition):
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    if len(offset.note.encode()) > KAFKA_OFFSET_NOTE_BYTES_MAX:
        return ErrorCode.OFFSET_METADATA_TOO_LARGE
    return ErrorCode.NONE


def _parts(rows: list[OffsetWithMetadata]) -> Iterator[tuple[OffsetWithMetadata, ...]]:
    """Yield the rows in parts that each fit one request. Nearly all commits are one part."""
    part: list[OffsetWithMetadata] = []
    size = 0
    for row in rows:
        part.append(row)
        size += ROW_BYTES + len(row.topic) + len(row.note.encode())
        if size >= REQUEST_CONTROL_BYTES_MAX // 2:
            yield tuple(part)
            part = []
            size = 0
    if part:
        yield tuple(part)


def _commit_code(error: AegisError) -> ErrorCode:
    # "replaced": another gateway has changed the group. "stale": the member has a newer epoch.
    if isinstance(error, OutcomeUnknown) or error.details.get("replaced"):
        return ErrorCode.NOT_COORDINATOR
    if isinstance(error, MemberFenced) and error.details.get("stale"):
        return _EPOCH_CHANGED
    if isinstance(error, GroupNotEmpty):
        return ErrorCode.UNKNOWN_MEMBER_ID
    return coordinator_code_of(error)


# ---- deletions


async def offset_delete(
    gateway: Gateway, caller: Caller, request: OffsetDeleteRequest
) -> OffsetDeleteResponse:
    access = access_of(gateway, caller, request)
    offsets = {
        TopicPartition(topic.name, row.partition_index): Offset()
        for topic in request.topics
        for row in topic.partitions
    }
    try:
        access.require(Kind.GROUP, request.group_id)
        codes = _take_refused(access, offsets)
        codes |= await _delete(gateway, request.group_id, list(offsets))
    except (AegisError, Refusal) as error:
        return OffsetDeleteResponse(coordinator_code_of(error))
    if deleted := sorted({partition.topic for partition, code in codes.items() if not code}):
        access.record(Kind.GROUP, request.group_id, ", ".join(deleted))
    topics = _by_topic(codes, OffsetDeleteResponseTopic, OffsetDeleteResponsePartition)
    return OffsetDeleteResponse(topics=topics)


async def _delete(gateway: Gateway, group: str, partitions: list[TopicPartition]) -> Codes:
    """Delete offsets, except in topics that a member reads."""
    check_name(group)
    cluster = gateway.cluster
    stored = await ask_coordinator(
        cluster, AskMembers(group), cluster.now() + COORDINATOR_TIMEOUT_S
    )
    if not stored.exists:
        raise Refusal(ErrorCode.GROUP_ID_NOT_FOUND)
    are_consumers = Summary.read(stored.heading.state).protocol_type == CONSUMER
    if stored.native_members or (stored.members and not are_consumers):
        raise Refusal(ErrorCode.NON_EMPTY_GROUP)
    read = {name for row in stored.members for name in (*row.topics, *row.assigned, *row.target)}
    sender = CommitHosted(group, stored.host if stored.members else "", "", 0, 0, ())
    await _renew_topics(gateway)
    log_of = gateway.state(Topics).log_of
    unread = {at: Offset() for at in partitions if at.topic not in read or log_of(at) is None}
    codes = await _commit(gateway, sender, unread)
    if ErrorCode.NOT_COORDINATOR in codes.values():
        raise Refusal(ErrorCode.NOT_COORDINATOR)
    return dict.fromkeys(partitions, ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC) | codes


# ---- reading


async def offset_fetch(
    gateway: Gateway, caller: Caller, request: OffsetFetchRequest
) -> OffsetFetchResponse:
    stable = request.require_stable
    deadline = gateway.cluster.now() + COORDINATOR_TIMEOUT_S
    access = access_of(gateway, caller, request)
    if caller.version >= 8:
        each = {group.group_id: group for group in request.groups}.values()
        groups = await map_concurrently(
            lambda group: _fetch(gateway, access, group, deadline, stable=stable), each
        )
        return OffsetFetchResponse(groups=groups)
    asked = OffsetFetchRequestGroup(request.group_id, topics=request.topics)
    fetched = await _fetch(gateway, access, asked, deadline, stable=stable)
    is_reported = caller.version > 1 and fetched.error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    # Version 1 has no code for the whole request, and aiokafka reads none.
    if fetched.error_code and not is_reported:
        fetched.topics = [
            OffsetFetchResponseTopic(
                topic.name, [_no_offset(at, fetched.error_code) for at in topic.partition_indexes]
            )
            for topic in request.topics or ()
        ]
    return OffsetFetchResponse(topics=fetched.topics, error_code=fetched.error_code)


async def _fetch(
    gateway: Gateway,
    access: Access,
    request: OffsetFetchRequestGroup,
    deadline: float,
    *,
    stable: bool,
) -> OffsetFetchResponseGroup:
    group = request.group_id
    member = request.member_id
    epoch = request.member_epoch

    def check(host: GroupHost, _: object) -> bool:
        if isinstance(host.group, ConsumerGroup):
            host.group.check_fetch(member or "", epoch)
        return True

    try:
        access.require(Kind.GROUP, group)
        check_name(group, may_be_empty=True)
        if member and epoch >= 0:
            await gateway.state(GroupHosts).ask(group, check)
        partitions = await _asked_partitions(gateway, request, deadline)
        if request.topics is None:
            partitions = [key for key in partitions if access.sees(Kind.TOPIC, key.topic)]
        refused = access.refused(Kind.TOPIC, (key.topic for key in partitions))
        positions = await _positions(gateway, group, partitions, deadline)
    except (AegisError, Refusal) as error:
        return OffsetFetchResponseGroup(group, error_code=coordinator_code_of(error))
    rows: dict[str, list[OffsetFetchResponsePartition]] = {}
    for key in partitions:
        if key.topic in refused:
            row = _no_offset(key.partition, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        else:
            row = _fetched(key.partition, positions.get(key), stable=stable)
        rows.setdefault(key.topic, []).append(row)
    return OffsetFetchResponseGroup(group, list(starmap(OffsetFetchResponseTopic, rows.items())))


async def _asked_partitions(
    gateway: Gateway, request: OffsetFetchRequestGroup, deadline: float
) -> list[TopicPartition]:
    """Return the partitions of a request, each once; without topics, all that have an offset."""
    if request.topics is None:
        reply = await ask_coordinator(gateway.cluster, AskOffsets(request.group_id, None), deadline)
        return [position.topic_partition for position in reply.positions]
    named = (TopicPartition(row.name, at) for row in request.topics for at in row.partition_indexes)
    return list(dict.fromkeys(named))


async def _positions(
    gateway: Gateway, group: str, partitions: list[TopicPartition], deadline: float
) -> dict[TopicPartition, GroupPosition]:
    asked = [
        PartitionItem(name, at)
        for name, at in partitions
        if at >= 0 and len(name) <= TOPIC_NAME_CHARS_MAX
    ]
    positions: dict[TopicPartition, GroupPosition] = {}
    for start in range(0, len(asked), OFFSETS_AT_ONCE):
        request = AskOffsets(group, tuple(asked[start : start + OFFSETS_AT_ONCE]), noted=True)
        reply = await ask_coordinator(gateway.cluster, request, deadline)
        positions |= {position.topic_partition: position for position in reply.positions}
    return positions


def _fetched(
    partition: int, position: GroupPosition | None, *, stable: bool
) -> OffsetFetchResponsePartition:
    if position is not None and position.is_pending and stable:
        return _no_offset(partition, ErrorCode.UNSTABLE_OFFSET_COMMIT)
    if position is None or position.offset < 0:
        return _no_offset(partition, ErrorCode.NONE)
    return OffsetFetchResponsePartition(
        partition, position.offset, position.leader_epoch, position.note
    )


def _no_offset(partition: int, code: int) -> OffsetFetchResponsePartition:
    return OffsetFetchResponsePartition(partition, NO_POSITION, error_code=code)


HANDLERS: Final[Handlers] = {
    OffsetCommitRequest: offset_commit,
    OffsetDeleteRequest: offset_delete,
    OffsetFetchRequest: offset_fetch,
    TxnOffsetCommitRequest: txn_offset_commit,
}
