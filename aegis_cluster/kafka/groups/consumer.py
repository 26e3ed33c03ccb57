"""The group protocol of KIP-848, as a plain object: the group assigns, and nobody stops for it.

Each change of members, subscriptions or topics gives the group its next epoch, and each member a
*target*. Its heartbeats reconcile its assignment with that target.

The rule it protects: a partition goes to the next member only after the last one has reported
itself without it, or is no member any more.

The group is stored as one `HostedMember` row for each member, and a `GroupHeader` with the group's
own fields. While ACLs are enforced (`is_guarded`), a member's `View` says which topics it may see.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from aegis_cluster.basics.assignor import assign
from aegis_cluster.basics.handover import hand_over
from aegis_cluster.ids import TopicPartition
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.groups.patterns import pattern
from aegis_cluster.kafka.groups.protocol import (
    CONSUMER,
    EMPTY,
    STABLE,
    Client,
    GroupBase,
    MemberBase,
    Sender,
)
from aegis_cluster.kafka.messages.groups import (
    ConsumerGroupHeartbeatResponse,
    HeartbeatAssignment,
    HeartbeatPartitions,
)
from aegis_cluster.kafka.names import fits
from aegis_cluster.limits import KAFKA_GROUP_TOPICS_MAX, KAFKA_NAME_BYTES_MAX, TOPIC_NAME_CHARS_MAX
from aegis_cluster.wire.messages.groups import NumbersByTopic, numbers_by_topic, partitions_from
from aegis_cluster.wire.messages.hosted import HostedMember, Summary

if TYPE_CHECKING:
    from aegis_cluster.kafka.messages.groups import ConsumerGroupHeartbeatRequest
    from aegis_cluster.wire.messages.hosted import GroupHeader

    Topics = Mapping[str, tuple[bytes, int]]
    """The id and the number of partitions of each topic, by name."""
    View = Callable[[str], bool]
    """Whether a member's user may see a topic. Views that are equal give the same answers."""
    Owned = frozenset[tuple[bytes, int]]
    """Partitions as members report them: the topic's id, and a number."""

JOIN_EPOCH: Final = 0
LEAVE_EPOCH: Final = -1
AWAY: Final = -2
"""The epoch of a static member whose process has ended. Its partitions wait for the next one."""
RECONCILING: Final = "Reconciling"
UNIFORM: Final = "uniform"
RANGE: Final = "range"

SESSION_TIMEOUT_MS: Final = 45_000
HEARTBEAT_MS: Final = 1_000
"""A member learns of a change only with a heartbeat, so this is how long a rebalance takes."""
EAGER_HEARTBEAT_MS: Final = 200
"""The heartbeat interval of a member that waits for partitions."""
LARGE_GROUP: Final = 10
GATHER_MS: Final = 500
"""A group with `LARGE_GROUP` members gets new targets at most this often for changes of its
members, so that those which start together are assigned together (as in KIP-1263)."""


class ConsumerMember(MemberBase, frozen=True):
    """A member of a consumer group.

    last_epoch: the one before, which it still sends if an answer was lost.
    assigned, revoking, target: by `topic_key`.
    kept: the partitions that it has held since an earlier epoch, by that epoch.
    """

    rack: str | None = None
    topics: tuple[str, ...] = ()
    regex: str = ""
    assignor: str | None = None
    epoch: int = JOIN_EPOCH
    last_epoch: int = JOIN_EPOCH
    assigned: NumbersByTopic = msgspec.field(default_factory=dict)
    revoking: NumbersByTopic = msgspec.field(default_factory=dict)
    target: NumbersByTopic = msgspec.field(default_factory=dict)
    kept: dict[int, NumbersByTopic] = msgspec.field(default_factory=dict)

    @property
    def held(self) -> frozenset[TopicPartition]:
        return partitions_from(self.assigned) | partitions_from(self.revoking)


class _Subscription(NamedTuple):
    """A member's subscription.

    view: limits the topics that the regular expression finds.
    """

    topics: tuple[str, ...]
    regex: str
    view: View | None


def topic_key(name: str, topic_id: bytes) -> str:
    """Return a name that a topic loses when it is deleted and created again."""
    return f"{name}/{topic_id.hex()}"


def name_in(key: str) -> str:
    return key.rpartition("/")[0]


def id_in(key: str) -> bytes:
    return bytes.fromhex(key.rpartition("/")[2])


def check_heartbeat(request: ConsumerGroupHeartbeatRequest) -> None:
    """Raise `Refusal` for a request that no group accepts."""
    epoch = request.member_epoch
    topics = request.subscribed_topic_names
    names = request.member_id, request.instance_id, request.rack_id
    why = ""
    if "" in (request.group_id, request.member_id, request.instance_id):
        why = "The id of a group, member or instance cannot be empty."
    elif not all(map(fits, names)):
        why = f"The id of a member, instance or rack has at most {KAFKA_NAME_BYTES_MAX} bytes."
    elif len(topics or ()) > KAFKA_GROUP_TOPICS_MAX:
        why = f"A member subscribes to at most {KAFKA_GROUP_TOPICS_MAX} topics by name."
    elif epoch < AWAY or (epoch == AWAY and request.instance_id is None):
        why = f"This member cannot have the epoch {epoch}."
    elif epoch == JOIN_EPOCH and (not _is_full(request) or request.topic_partitions):
        why = "A member joins with a rebalance timeout, a subscription and no partitions."
    if why:
        raise Refusal(ErrorCode.INVALID_REQUEST, why)
    if request.server_assignor not in (None, UNIFORM, RANGE):
        why = f"There is no such assignor. Use {UNIFORM} or {RANGE}."
        raise Refusal(ErrorCode.UNSUPPORTED_ASSIGNOR, why)
    try:
        pattern(request.subscribed_topic_regex or "")
    except ValueError as error:
        why = f"The regular expression of the subscription cannot be used: {error}."
        raise Refusal(ErrorCode.INVALID_REGULAR_EXPRESSION, why) from error


class ConsumerGroup(GroupBase[ConsumerMember]):
    """A KIP-848 consumer group, which answers every request at once."""

    kind = CONSUMER
    member_type = ConsumerMember

    def __init__(self, heading: GroupHeader, rows: Iterable[HostedMember], now_ms: int) -> None:
        super().__init__(heading, rows, now_ms)
        self._topics: Topics | None = None
        """The topics for which the targets were computed; None: the next heartbeat computes
        them."""
        self._followed: dict[_Subscription, dict[str, int]] = {}
        """The topics of each subscription when the targets were computed."""
        self._views: dict[str, View | None] = {}
        """The views of the members that this gateway has heard from. None: it sees all topics."""
        self._reported: dict[str, Owned] = {}
        self._held = {partition for member in self.members.values() for partition in member.held}
        self._gathers_until_ms = 0
        self._revokes_until_ms = {
            name: now_ms + member.rebalance_timeout_ms
            for name, member in self.members.items()
            if member.revoking
        }

    # ---- requests

    def heartbeat(
        self,
        request: ConsumerGroupHeartbeatRequest,
        client: Client,
        topics: Topics,
        now_ms: int,
        view: View | None = None,
    ) -> ConsumerGroupHeartbeatResponse:
        """Answer a request that has passed `check_heartbeat`. Raises `Refusal`.

        topics: the same object for as long as no topic changes.
        view: None for all topics.
        """
        name = request.member_id
        epoch = request.member_epoch
        owned = _owned_in(request)
        if epoch in (LEAVE_EPOCH, AWAY):
            self._leave(self._member(name, request.instance_id), epoch, now_ms)
            return ConsumerGroupHeartbeatResponse(member_id=name, member_epoch=epoch)
        if epoch == JOIN_EPOCH:
            before = self._admit(request, client)
        else:
            before = self._member(name, request.instance_id)
            _check_epoch(before, epoch, owned)
        self._heard(before, now_ms)
        self._update(before, request)
        has_other_view = self.members[name].regex and self._views.get(name) != view
        self._views[name] = view
        if has_other_view:
            self._topics = None
        if topics is not self._topics and not self._is_gathering(now_ms):
            if self._topics is None and len(self.members) >= LARGE_GROUP:
                self._gathers_until_ms = now_ms + GATHER_MS
            self._retarget(topics, is_guarded=view is not None)
        if owned is not None:
            self._reported[name] = owned
        member = self._advance(self.members[name], epoch, owned, now_ms)
        # The answer with its assignment may have been lost, so it is repeated until it is reported.
        is_known = self._reported.get(name) == _as_owned(member.assigned)
        sends_assignment = _is_full(request) or member.assigned != before.assigned or not is_known
        is_new = self._topics is None and not member.target
        waits = is_new or (not member.revoking and member.assigned != member.target)
        return ConsumerGroupHeartbeatResponse(
            member_id=name,
            member_epoch=member.epoch,
            heartbeat_interval_ms=EAGER_HEARTBEAT_MS if waits else HEARTBEAT_MS,
            assignment=_assignment(member.assigned) if sends_assignment else None,
        )

    def check_commit(
        self,
        sender: Sender,
        partitions: Iterable[TopicPartition],
        now_ms: int,
        *,
        in_transaction: bool,
    ) -> int:
        """An earlier epoch counts for partitions that the member has held ever since (KIP-1251): a
        transaction's producer does not hear of the heartbeats that raise it."""
        member = self._member(sender.name, sender.instance)
        held = (
            partitions_from(kept) for since, kept in member.kept.items() if since <= sender.epoch
        )
        is_earlier = JOIN_EPOCH < sender.epoch < member.epoch
        if JOIN_EPOCH < sender.epoch == member.epoch or (
            is_earlier and frozenset().union(*held).issuperset(partitions)
        ):
            return member.epoch
        raise Refusal(
            ErrorCode.ILLEGAL_GENERATION if in_transaction else ErrorCode.STALE_MEMBER_EPOCH
        )

    def outdated(self, name: str, topics: Topics) -> set[str]:
        member = self.members[name]
        held = {name_in(key): id_in(key) for key in (*member.assigned, *member.revoking)}
        return {topic for topic, old in held.items() if topic in topics and topics[topic][0] != old}

    def check_fetch(self, name: str, epoch: int) -> None:
        """Raise `Refusal` unless a member that asks for offsets is at this epoch."""
        if not JOIN_EPOCH < epoch == self._member(name, None).epoch:
            raise Refusal(ErrorCode.STALE_MEMBER_EPOCH)

    # ---- time

    def tick(self, now_ms: int) -> None:
        times = [*self._deadlines.items(), *self._revokes_until_ms.items()]
        for name in sorted({name for name, at_ms in times if at_ms <= now_ms}):
            self._forget(name)
            self._next_epoch()

    def due_ms(self) -> int | None:
        return min([*self._deadlines.values(), *self._revokes_until_ms.values()], default=None)

    # ---- what the coordinator stores

    def summary(self) -> Summary:
        is_gathering = self._topics is None and self._gathers_until_ms > 0
        is_stable = not is_gathering and all(map(self._has_arrived, self.members.values()))
        phase = EMPTY if not self.members else STABLE if is_stable else RECONCILING
        return Summary(CONSUMER, phase, CONSUMER, self._assignor())

    def row_of(self, member: ConsumerMember) -> HostedMember:
        return HostedMember(
            member.name,
            max(member.epoch, JOIN_EPOCH),
            member.session_timeout_ms,
            str(member.client),
            member.instance is not None,
            (*member.topics, *([member.regex] if member.regex else [])),
            _by_name(member.assigned),
            _by_name(member.revoking),
            _by_name(member.target),
            msgspec.msgpack.encode(member),
        )

    # ---- members

    def _admit(self, request: ConsumerGroupHeartbeatRequest, client: Client) -> ConsumerMember:
        """Add a member, which may have been one before, or may continue a static one."""
        name = request.member_id
        instance = request.instance_id
        known = self.members.get(name)
        static = self._static(instance)
        if static is not None and static is not known and static.epoch != AWAY:
            why = f"Another running member has the instance id {instance!s:.300}. Stop it first."
            raise Refusal(ErrorCode.UNRELEASED_INSTANCE_ID, why)
        if known is not None and known.instance != instance:
            raise Refusal(ErrorCode.INVALID_REQUEST, "A member cannot change its instance id.")
        known = known or static
        if known is None:
            self._check_capacity()
            member = ConsumerMember(name, instance, client, SESSION_TIMEOUT_MS, 0)
        else:
            self._forget(known.name)
            member = replace(known, name=name, client=client, epoch=JOIN_EPOCH, revoking={})
        self.members[name] = member
        self._held |= member.held
        return member

    def _update(self, member: ConsumerMember, request: ConsumerGroupHeartbeatRequest) -> None:
        """Take over the fields that a request has; the others are unchanged."""
        names = request.subscribed_topic_names
        timeout_ms = request.rebalance_timeout_ms
        fields: dict[str, Any] = {
            "topics": None if names is None else _names(names),
            "regex": request.subscribed_topic_regex,
            "assignor": request.server_assignor,
            "rack": request.rack_id,
            "rebalance_timeout_ms": None if timeout_ms < 0 else timeout_ms,
        }
        if request.member_epoch == JOIN_EPOCH:
            fields |= {"topics": fields["topics"] or (), "regex": fields["regex"] or ""}
        changes = {
            key: value for key, value in fields.items() if value not in (None, getattr(member, key))
        }
        if changes:
            self.members[member.name] = replace(member, **changes)
        if changes.keys() & {"topics", "regex", "assignor"} or self.epoch == JOIN_EPOCH:
            self._next_epoch()

    def _leave(self, member: ConsumerMember, epoch: int, now_ms: int) -> None:
        self._forget(member.name)
        if epoch == AWAY:
            self.members[member.name] = replace(member, epoch=AWAY, last_epoch=AWAY, revoking={})
            self._held |= partitions_from(member.assigned)
            self._heard(member, now_ms)
        else:
            self._next_epoch()

    def _forget(self, name: str) -> None:
        self._held -= self.members[name].held
        del self.members[name], self._deadlines[name]
        self._reported.pop(name, None)
        self._views.pop(name, None)
        self._revokes_until_ms.pop(name, None)

    def _advance(
        self, member: ConsumerMember, epoch: int, owned: Owned | None, now_ms: int
    ) -> ConsumerMember:
        """Move a member as far towards its target as is safe.

        epoch, owned: what it has sent.
        """
        if self._has_arrived(member) or _may_own(member.revoking, owned):
            return member
        assigned, revoking, target = map(
            partitions_from, (member.assigned, member.revoking, member.target)
        )
        # As in Kafka, a member's report counts for all that it has to give up, or for none of it.
        is_released = not _may_own(numbers_by_topic(assigned - target), owned)
        self._held -= member.held
        assigned, revoking = hand_over(
            assigned,
            revoking,
            target=target,
            released=member.held if is_released else revoking,
            free_among=lambda wanted: wanted.difference(self._held),
        )
        self._held |= assigned | revoking
        step = replace(
            member, assigned=numbers_by_topic(assigned), revoking=numbers_by_topic(revoking)
        )
        if revoking:
            # A late heartbeat of an earlier epoch must not count as its report.
            step = replace(step, last_epoch=epoch)
            self._revokes_until_ms[member.name] = now_ms + member.rebalance_timeout_ms
        else:
            self._revokes_until_ms.pop(member.name, None)
            if member.epoch != self.epoch:
                step = replace(step, epoch=self.epoch, last_epoch=epoch, kept=_kept(member, step))
        if step != member:
            self.members[member.name] = step
        return step

    def _has_arrived(self, member: ConsumerMember) -> bool:
        is_current = member.epoch == self.epoch and not member.revoking
        return is_current and member.assigned == member.target

    # ---- targets

    def _next_epoch(self) -> None:
        self.epoch += 1
        self._topics = None

    def _is_gathering(self, now_ms: int) -> bool:
        return self._topics is None and now_ms < self._gathers_until_ms

    def _assignor(self) -> str:
        votes = Counter(member.assignor for member in self.members.values())
        return RANGE if votes[RANGE] > votes[UNIFORM] else UNIFORM

    def _subscription(self, member: ConsumerMember, *, is_guarded: bool) -> _Subscription:
        if member.regex and is_guarded and member.name not in self._views:
            # Its user is not stored, so its expression finds nothing new before it is heard.
            return _Subscription((*member.topics, *map(name_in, member.target)), "", None)
        view = self._views.get(member.name) if member.regex else None
        return _Subscription(member.topics, member.regex, view)

    def _retarget(self, topics: Topics, *, is_guarded: bool) -> None:
        members = self.members.values()
        kinds = {
            member.name: self._subscription(member, is_guarded=is_guarded) for member in members
        }
        followed = {kind: _followed(kind, topics) for kind in set(kinds.values())}
        if self._topics is not None and followed == self._followed:  # others' topics have changed
            self._topics = topics
            return
        self._followed = followed
        counts = {key: count for sizes in followed.values() for key, count in sizes.items()}
        ordered = sorted(members, key=lambda member: member.instance or member.name)
        wanted = {member.name: frozenset(followed[kinds[member.name]]) for member in ordered}
        targets = self._targets(wanted, counts)
        moved = [
            replace(member, target=target)
            for member in members
            if (target := numbers_by_topic(targets[member.name])) != member.target
        ]
        # An epoch that no member has reached yet can still get other targets.
        if moved and any(member.epoch == self.epoch for member in members):
            self.epoch += 1
        self.members |= {member.name: member for member in moved}
        self._topics = topics

    def _targets(
        self, wanted: Mapping[str, frozenset[str]], counts: Mapping[str, int]
    ) -> Mapping[str, frozenset[TopicPartition]]:
        """Return the partitions that each member should get.

        wanted: the topics of each member.
        counts: their numbers of partitions.
        """
        if self._assignor() == RANGE:
            return _ranges(wanted, counts)
        before = {name: partitions_from(member.target) for name, member in self.members.items()}
        return assign(wanted, counts, before)


def _followed(subscription: _Subscription, topics: Topics) -> dict[str, int]:
    """Return the number of partitions of each topic of a subscription, by `topic_key`."""
    names, regex, view = subscription
    followed = [name for name in names if name in topics]
    if regex:
        followed += filter(view, pattern(regex).among(topics))
    return {topic_key(name, topics[name][0]): topics[name][1] for name in followed}


def _ranges(
    wanted: Mapping[str, frozenset[str]], counts: Mapping[str, int]
) -> dict[str, frozenset[TopicPartition]]:
    """Cut each topic into one range for each of its members, in their order. So a member gets the
    same partitions of topics that are to be joined."""
    targets: dict[str, set[TopicPartition]] = {name: set() for name in wanted}
    for key, count in counts.items():
        names = [name for name, keys in wanted.items() if key in keys]
        for number in range(count):
            targets[names[number * len(names) // count]].add(TopicPartition(key, number))
    return {name: frozenset(partitions) for name, partitions in targets.items()}


def _kept(before: ConsumerMember, after: ConsumerMember) -> dict[int, NumbersByTopic]:
    """Return the partitions that a member takes into its next epoch, by their first one."""
    if before.epoch == JOIN_EPOCH:  # it has given up everything, or is another process
        return {}
    left = partitions_from(before.assigned) & partitions_from(after.assigned)
    kept = {}
    for since, partitions in (*before.kept.items(), (before.epoch, before.assigned)):
        if staying := left & partitions_from(partitions):
            kept[since] = numbers_by_topic(staying)
            left -= staying
    return kept


def _check_epoch(member: ConsumerMember, epoch: int, owned: Owned | None) -> None:
    if epoch == member.epoch:
        return
    held = _as_owned(member.assigned) | _as_owned(member.revoking)
    if epoch != member.last_epoch or owned is None or not owned <= held:
        why = (
            f"The member is at epoch {member.epoch}, not {epoch}. Release all partitions and"
            " rejoin."
        )
        raise Refusal(ErrorCode.FENCED_MEMBER_EPOCH, why)


def _is_full(request: ConsumerGroupHeartbeatRequest) -> bool:
    """Whether a request has all fields, as it does at first and after an error."""
    subscription = request.subscribed_topic_names, request.subscribed_topic_regex
    has_partitions = request.topic_partitions is not None
    return request.rebalance_timeout_ms >= 0 and subscription != (None, None) and has_partitions


def _names(topics: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted({name for name in topics if len(name) <= TOPIC_NAME_CHARS_MAX}))


def _owned_in(request: ConsumerGroupHeartbeatRequest) -> Owned | None:
    rows = request.topic_partitions
    if rows is None:
        return None
    return frozenset((row.topic_id, number) for row in rows for number in row.partitions)


def _as_owned(partitions: NumbersByTopic) -> Owned:
    rows = _assignment(partitions).topic_partitions
    return frozenset((row.topic_id, number) for row in rows for number in row.partitions)


def _may_own(partitions: NumbersByTopic, owned: Owned | None) -> bool:
    """Whether a member may still read one of these partitions.

    owned: None: it has not said.
    """
    return bool(partitions) and (owned is None or not owned.isdisjoint(_as_owned(partitions)))


def _assignment(partitions: NumbersByTopic) -> HeartbeatAssignment:
    return HeartbeatAssignment(
        [HeartbeatPartitions(id_in(key), at) for key, at in partitions.items()]
    )


def _by_name(partitions: NumbersByTopic) -> NumbersByTopic:
    return {name_in(key): numbers for key, numbers in partitions.items()}
