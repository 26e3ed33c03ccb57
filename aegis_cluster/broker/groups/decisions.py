"""The group coordinator's decisions, as pure functions that return commands or raise a refusal.

They are called with the group as it will be once all pending commands are committed, so requests
need not wait for each other.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from aegis_cluster.basics.assignor import assign
from aegis_cluster.basics.handover import hand_over
from aegis_cluster.basics.names import is_pattern
from aegis_cluster.broker.groups.commands import DropMember, GroupMember, PutMember, SetTarget
from aegis_cluster.broker.groups.readers import reader_in
from aegis_cluster.errors import MemberFenced, MemberInUse, NotReady, Throttled
from aegis_cluster.limits import GROUP_MEMBERS_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.groups.commands import Partitions
    from aegis_cluster.broker.groups.table import StoredGroup
    from aegis_cluster.ids import LogId, TopicPartition
    from aegis_cluster.security.acl.model import Caller
    from aegis_cluster.wire.messages.groups import CommitOffsets, GroupHeartbeat

    MembershipCommand = PutMember | DropMember | SetTarget

PATTERNS_KEPT = 256
VERSION_AT_JOIN = 0
"""The version that a joining member reports, which has not seen any state yet."""


class SubscribedTopic(NamedTuple):
    """A topic with its number of partitions.

    log: the Raft log of its first partition, which is higher if the topic is deleted and created
        again.
    """

    log: LogId | None
    partitions: int


@dataclass(slots=True, eq=False)
class Topics:
    """All users' topics that this node knows.

    next_log: logs from this number on are unknown to this node, but a group may already follow one
        that an earlier coordinator knew.
    """

    known: dict[str, SubscribedTopic]
    next_log: LogId
    may_read: Callable[[Caller, str], bool] = lambda _reader, _topic: True
    _matches: dict[str, set[str]] = field(default_factory=dict)
    """The topics of each pattern in use, so that no heartbeat looks at all names."""

    def put(self, name: str, topic: SubscribedTopic | None) -> None:
        """Add or replace a topic; None: it does not exist."""
        if topic is None:
            self.known.pop(name, None)
        else:
            self.known[name] = topic
        for pattern, names in self._matches.items():
            if topic is not None and fnmatchcase(name, pattern):
                names.add(name)
            else:
                names.discard(name)

    def matching(self, pattern: str) -> set[str]:
        """Return the names that match a pattern."""
        if pattern not in self._matches:
            if len(self._matches) >= PATTERNS_KEPT:
                del self._matches[next(iter(self._matches))]
            self._matches[pattern] = {name for name in self.known if fnmatchcase(name, pattern)}
        return self._matches[pattern]


class SeenState(NamedTuple):
    """A member's report: which version of its state it has seen, and what it reads now."""

    version: int
    owned: Partitions


class GroupDecision:
    """The commands of one decision, and the group after them."""

    def __init__(self, group: StoredGroup) -> None:
        self.group = group.copy()
        self.commands: list[MembershipCommand] = []
        self._holders: dict[TopicPartition, str] | None = None

    def add(self, command: MembershipCommand) -> None:
        self.commands.append(command)
        self.group.apply(command)
        self._holders = None

    def step(self, name: str, seen: SeenState) -> None:
        """Advance one member as far as possible now."""
        member = self.group.members[name]
        target = self.group.target.get(name, frozenset())
        if member.epoch == self.group.epoch and not member.revoking and member.assigned == target:
            return
        # A late report proves nothing: the member may be about to read what it was given since.
        is_current = seen.version == member.version
        # One step of incremental rebalancing: a partition is assigned only once it is released.
        assigned, revoking = hand_over(
            member.assigned,
            member.revoking,
            target=target,
            released=member.revoking - seen.owned if is_current else frozenset(),
            free_among=lambda wanted: (p for p in wanted if self._holder_of(p) in (None, name)),
        )
        epoch = member.epoch if revoking else self.group.epoch
        if (epoch, assigned, revoking) == (member.epoch, member.assigned, member.revoking):
            return
        version = member.version + 1
        step = replace(member, epoch=epoch, version=version, assigned=assigned, revoking=revoking)
        self.commands.append(PutMember(self.group.name, step))
        self.group.members[name] = step
        if self._holders is not None:
            for partition in member.held - step.held:
                del self._holders[partition]
            self._holders |= dict.fromkeys(step.held, name)

    def _holder_of(self, partition: TopicPartition) -> str | None:
        if self._holders is None:
            self._holders = self.group.holders()
        return self._holders.get(partition)


def beat(
    group: StoredGroup,
    beat: GroupHeartbeat,
    topics: Topics,
    is_alive: Callable[[GroupMember], bool],
    seen: Mapping[str, SeenState],
) -> GroupDecision:
    """Decide on a heartbeat.

    is_alive: returns whether the process of a member is still alive.
    seen: the last reports of this member, and of the others that are waiting for changes.

    Raises `MemberFenced`, `MemberInUse`, `NotReady`, `Throttled`.
    """
    # With an empty assignment the member would count as joined before its start is settled, and
    # one that starts at the end would skip what is published next.
    if beat.version == VERSION_AT_JOIN and beat.next_log > topics.next_log:
        raise NotReady(f"The coordinator of group {beat.group} does not know its topics yet.")
    decision = GroupDecision(group)
    known = decision.group.members.get(beat.member)
    if known is None or known.session != beat.session:
        known = _admit(decision, beat, known, is_alive)
    elif known.topics != beat.topics:
        decision.add(PutMember(beat.group, replace(known, topics=beat.topics)))
    if _is_outdated(decision.group, topics, changed=known.topics != beat.topics):
        _retarget(decision, topics)
    _move_on(decision, seen)
    return decision


def leave(
    group: StoredGroup, names: Iterable[str], topics: Topics, waiting: Mapping[str, SeenState]
) -> GroupDecision:
    """Remove members. The other members can take their partitions at once."""
    decision = GroupDecision(group)
    for name in sorted(names):
        if name in decision.group.members:
            decision.add(DropMember(group.name, name))
    if decision.commands and decision.group.members:
        _retarget(decision, topics)
    _move_on(decision, waiting)
    return decision


def topics_changed(
    group: StoredGroup, topics: Topics, waiting: Mapping[str, SeenState]
) -> GroupDecision:
    """Update the assignment if topics of the group were created, deleted or changed."""
    decision = GroupDecision(group)
    if group.members and _is_outdated(group, topics):
        _retarget(decision, topics)
        _move_on(decision, waiting)
    return decision


def check_commit(group: StoredGroup, request: CommitOffsets) -> None:
    """Raise `MemberFenced` unless this process holds all of these partitions at this epoch."""
    name = request.member
    member = group.members.get(name)
    if member is None or member.session != request.session:
        raise fenced(group.name, name)
    if member.epoch != request.epoch:
        raise MemberFenced(
            f"Member {name} of group {group.name} commits as of epoch {request.epoch}, and it is at"
            f" {member.epoch} by now; its next heartbeat tells it what it may still commit.",
            have=member.epoch,
            got=request.epoch,
            stale=True,
        )
    named = {row.topic_partition for row in request.positions}
    lost = sorted(named - member.assigned - member.revoking)
    if lost:
        raise MemberFenced(
            f"Member {name} of group {group.name} is not assigned {lost[0]}, so it cannot commit an"
            " offset of it.",
            partition=str(lost[0]),
        )


def fenced(group: str, name: str) -> MemberFenced:
    return MemberFenced(
        f"Group {group} has no member {name} with this session: it has left, or was silent for"
        " longer than its session timeout. Join again.",
        group=group,
        member=name,
    )


def _admit(
    decision: GroupDecision,
    beat: GroupHeartbeat,
    known: GroupMember | None,
    is_alive: Callable[[GroupMember], bool],
) -> GroupMember:
    """Add a new member, or replace the dead process of a member with the same name."""
    if beat.version != VERSION_AT_JOIN:
        raise fenced(beat.group, beat.member)
    if decision.group.hosted.members:
        raise MemberInUse(
            f"Kafka clients are members of group {beat.group}, and a group has members of one"
            " kind at a time. Stop them first, or use another group.",
            group=beat.group,
            member=beat.member,
        )
    if known is None:
        if len(decision.group.members) >= GROUP_MEMBERS_MAX:
            raise Throttled(f"Group {beat.group} has {GROUP_MEMBERS_MAX} members, the limit.")
        member = _member_of(beat, version=1)
        decision.add(PutMember(beat.group, member))
        return replace(member, topics=())
    if is_alive(known):
        raise MemberInUse(
            f"Group {beat.group} has a living member {beat.member} in another process. Stop that"
            " one first, or join under another member_id.",
            group=beat.group,
            member=beat.member,
        )
    member = _member_of(beat, version=known.version + 1)
    # The old process is dead and reads nothing, so the new one gets all of its partitions.
    decision.add(PutMember(beat.group, replace(member, epoch=known.epoch, assigned=known.assigned)))
    return known


def _member_of(beat: GroupHeartbeat, *, version: int) -> GroupMember:
    return GroupMember(
        name=beat.member,
        session=beat.session,
        static=beat.static,
        epoch=0,
        version=version,
        topics=beat.topics,
        session_timeout_ms=beat.session_timeout_ms,
        client=beat.client,
    )


def follows(group: StoredGroup, topics: Collection[str]) -> bool:
    """Whether one of these topics is assigned in the group, or wanted by a member."""
    wanted = {topic for member in group.members.values() for topic in member.topics}
    return bool(_matching(wanted | group.partitions.keys(), topics))


def _is_outdated(group: StoredGroup, topics: Topics, *, changed: bool = False) -> bool:
    if changed or _followed(group, topics) != _present_topics(group):
        return True
    return any(
        not topics.may_read(reader, topic)
        for name, member in group.members.items()
        if (reader := reader_in(member.topics)) is not None
        for topic in {partition.topic for partition in group.target.get(name, ())}
    )


def _retarget(decision: GroupDecision, topics: Topics) -> None:
    """Compute a new assignment."""
    group = decision.group
    followed = _followed(group, topics)
    recreated = {
        name for name, topic in followed.items() if group.logs.get(name, topic.log) != topic.log
    }
    _take_back(decision, recreated)
    # A member that names a topic has seen it, even if this node learns of the topic later.
    named = _names_of(topic for member in group.members.values() for topic in member.topics)
    seen = named - recreated
    # The partitions from this count on are new to the group, and are read from their start.
    first_seen = {
        name: topic.partitions if group.epoch == 0 or name in seen else 0
        for name, topic in followed.items()
        if name not in group.first_seen or name in recreated
    }
    subscriptions = {
        name: _readable(member.topics, _matching(member.topics, followed), topics)
        for name, member in group.members.items()
    }
    partitions = {name: topic.partitions for name, topic in followed.items()}
    logs = {name: topic.log for name, topic in followed.items() if topic.log is not None}
    target = assign(subscriptions, partitions, _present(group))
    epoch = group.epoch + 1
    decision.add(SetTarget(group.name, epoch, target, partitions, first_seen, logs))


def _take_back(decision: GroupDecision, topics: set[str]) -> None:
    """Make members give up the partitions of a topic that was deleted and created again."""
    for _, member in sorted(decision.group.members.items()):
        old = frozenset(held for held in member.assigned if held.topic in topics)
        if old:
            assigned = member.assigned - old
            revoking = member.revoking | old
            step = replace(member, version=member.version + 1, assigned=assigned, revoking=revoking)
            decision.add(PutMember(decision.group.name, step))


def _present(group: StoredGroup) -> dict[str, Partitions]:
    """Return the current assignment: each member's target or, without one, what it holds."""
    return {name: group.target.get(name, member.assigned) for name, member in group.members.items()}


def _move_on(decision: GroupDecision, seen: Mapping[str, SeenState]) -> None:
    """Advance all members. Partitions that one gives up can go to another in the same decision."""
    done = -1
    while done < len(decision.commands):
        done = len(decision.commands)
        for name in sorted(seen):
            if name in decision.group.members:
                decision.step(name, seen[name])


def _followed(group: StoredGroup, topics: Topics) -> dict[str, SubscribedTopic]:
    """Return the topics that any member follows, even if this node does not know them yet."""
    newer = {
        n: topic
        for n, topic in _present_topics(group).items()
        if _is_newer_than_known(n, topic, topics)
    }
    known = ChainMap(newer, topics.known)
    names: set[str] = set()
    for wanted in sorted({member.topics for member in group.members.values()}):
        named = _names_of(wanted)
        matching = _matching(named, known).union(
            _matching(wanted, newer), *map(topics.matching, sorted(set(wanted) - named))
        )
        names |= _readable(wanted, matching, topics)
    return {name: known[name] for name in sorted(names)}


def _readable(wanted: tuple[str, ...], names: frozenset[str], topics: Topics) -> frozenset[str]:
    """Return those of the names that a member which wants these topics may read."""
    reader = reader_in(wanted)  # the member's user, if ACLs limit its patterns
    if reader is None:
        return names
    return frozenset(name for name in names if topics.may_read(reader, name))


def _present_topics(group: StoredGroup) -> dict[str, SubscribedTopic]:
    """Return the topics as they were when the group's target was computed."""
    return {
        name: SubscribedTopic(group.logs.get(name), count)
        for name, count in group.partitions.items()
    }


def _is_newer_than_known(name: str, topic: SubscribedTopic, topics: Topics) -> bool:
    """Whether this node does not know the topic yet, or not all of its partitions."""
    if topic.log is None:
        return False
    known = topics.known.get(name)
    has_grown = known is not None and known.log == topic.log and known.partitions < topic.partitions
    return topic.log >= topics.next_log or has_grown


def _matching(subscribed: Iterable[str], topics: Collection[str]) -> frozenset[str]:
    """Return the topics that match these names and patterns."""
    names = _names_of(subscribed)
    matching = {name for name in names if name in topics}
    for pattern in sorted(set(subscribed) - names):
        matching |= {topic for topic in topics if fnmatchcase(topic, pattern)}
    return frozenset(matching)


def _names_of(subscribed: Iterable[str]) -> frozenset[str]:
    """Return the entries that are names and not patterns."""
    return frozenset(topic for topic in subscribed if not is_pattern(topic))
