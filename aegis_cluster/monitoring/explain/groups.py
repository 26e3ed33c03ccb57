"""Explains why a consumer group makes no progress, from two observations (looks) of it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.limits import GROUP_MEMBERS_MAX
from aegis_cluster.monitoring.explain.findings import (
    Finding,
    blocking_finding,
    join_names,
    pluralize,
)
from aegis_cluster.monitoring.explain.partitions import behind_transaction, without_leader
from aegis_cluster.wire.growth import end_of

if TYPE_CHECKING:
    from aegis_cluster.client.read.consumer_group import GroupDescription, MemberDescription
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.monitoring.explain.partitions import ObservedPartition
    from aegis_cluster.wire.growth import Boundary, Growth

REBALANCE_MINUTES: Final = 5
"""As `limits.REBALANCE_TIMEOUT_MS`: a member that keeps a partition for longer is removed."""
SILENT_SHARE: Final = 1 / 3
"""A member is silent if less than this share of its session is left: two heartbeats are missing."""
HOW_TO_ACKNOWLEDGE: Final = (
    "Call ack() on each message that is done, or subscribe with ack_mode=AckMode.AUTO."
)


@dataclass(frozen=True, slots=True)
class ObservedProgress:
    """One partition that the group reads, or has read.

    position: the committed offset; None before the first commit.
    committed_ms_ago: by our clock.
    moved, grew: how far position and high watermark went between the two looks. Each look asks for
        the high watermarks first, so a position may be ahead of them.
    """

    source: TopicPartition
    partition: ObservedPartition | None
    position: int | None = None
    committed_ms_ago: int | None = None
    moved: int = 0
    grew: int = 0

    @property
    def start(self) -> int:
        """The next offset to read."""
        if self.position is not None:
            return self.position
        return (self.partition.log_start if self.partition is not None else None) or 0

    @property
    def lag(self) -> int:
        """The most that is known to wait. Without a commit, the member may start later."""
        bounds = self.partition.bounds if self.partition else None
        return bounds.lag(self.start) if bounds else 0

    @property
    def is_stuck(self) -> bool:
        """Messages that waited at the first look still wait."""
        return not self.moved and self.lag > self.grew


@dataclass(frozen=True)
class ObservedGroup:
    """A group at the second look.

    topics: all that exist.
    unknown: why the lag is not fully known.
    growths: of its topics.
    """

    group: GroupDescription
    progress: tuple[ObservedProgress, ...]
    topics: Collection[str]
    watched_ms: int
    unknown: str | None = None
    growths: Mapping[str, Growth] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return self.group.name

    @property
    def members(self) -> tuple[MemberDescription, ...]:
        return self.group.members

    @property
    def lag(self) -> int:
        return sum(read.lag for read in self.progress)

    @property
    def holders(self) -> dict[TopicPartition, MemberDescription]:
        return {p: member for member in self.members for p in {*member.assigned, *member.revoking}}

    @cached_property
    def boundaries(self) -> dict[str, Boundary]:
        """By topic, the next boundary that the group has to reach in every partition."""
        starts: defaultdict[str, Counter[int]] = defaultdict(Counter)
        for read in self.progress:
            starts[read.source.topic][read.source.partition] = read.start
        found = {
            topic: growth.next_boundary(starts[topic].__getitem__)
            for topic, growth in self.growths.items()
        }
        return {topic: boundary for topic, boundary in found.items() if boundary is not None}

    def is_held(self, read: ObservedProgress) -> bool:
        """Whether a partition is read up to a boundary, and waits for others."""
        boundary = self.boundaries.get(read.source.topic)
        return boundary is not None and read.start == end_of(boundary, read.source.partition)


def _described(member: MemberDescription) -> str:
    client = f" ({member.client})" if member.client else ""
    return f"member {member.member_id}{client}"


def _is_silent(member: MemberDescription) -> bool:
    return member.silent_until_ms < member.session_timeout_ms * SILENT_SHARE


def explain_group(observed: ObservedGroup) -> list[Finding]:
    """Find everything that stops or slows the group, in the order in which to check it."""
    findings = [
        *without_leader(read.partition for read in observed.progress),
        *_unreported(observed),
        *_lost_positions(observed),
        *_without_members(observed),
        *_missing_topics(observed),
        *_dying_members(observed),
        *_moving(observed),
        *_unheld(observed),
        *_before_boundaries(observed),
        *_stuck(observed),
        *_trend(observed),
        *_idle(observed),
        *_full(observed),
    ]
    if (observed.lag or not observed.unknown) and not any(finding.blocks for finding in findings):
        findings.insert(0, _well(observed))
    return [*findings, *unknown_lag(observed.name, observed.unknown)]


def unknown_lag(group: str, why: str | None) -> Iterator[Finding]:
    if why:
        yield Finding("lag_unknown", f"The lag of group {group} is unknown. {why}")


def _waiting(reads: Collection[ObservedProgress]) -> str:
    is_lower_bound = any(read.lag and read.position is None for read in reads)
    return "up to " * is_lower_bound + pluralize(sum(read.lag for read in reads), "message", "wait")


def _well(observed: ObservedGroup) -> Finding:
    held = len(observed.holders)
    who = f"{pluralize(len(observed.members), 'member', 'hold')} {pluralize(held, 'partition')}"
    if not observed.members:
        return Finding("idle", f"Group {observed.name} has no members, and nothing waits for it.")
    if observed.lag == 0:
        return Finding("keeps_up", f"Group {observed.name} keeps up: {who}, and nothing waits.")
    return Finding(
        "moves",
        f"Group {observed.name} makes progress: {who}, {_waiting(observed.progress)}.",
    )


def _full(observed: ObservedGroup) -> Iterator[Finding]:
    if len(observed.members) >= GROUP_MEMBERS_MAX:
        yield Finding(
            "limit_members",
            f"Group {observed.name} has {GROUP_MEMBERS_MAX:,} members, which is the limit, so"
            " further"
            " ones cannot join.",
        )


def _unreported(observed: ObservedGroup) -> Iterator[Finding]:
    """Partitions whose messages we cannot count."""
    held = [
        read.source
        for read in observed.progress
        if read.partition is None and read.source in observed.holders
    ]
    if held:
        yield blocking_finding(
            "not_reported",
            f"No node that answers reports on {join_names(map(str, held))}, so it is unknown"
            " whether messages wait there.",
            "Ask again in a moment; if that does not help, look at `aegis cluster status`.",
        )


def _lost_positions(observed: ObservedGroup) -> Iterator[Finding]:
    for read in observed.progress:
        if read.position is None or read.partition is None:
            continue
        start = read.partition.log_start
        end = read.partition.high_watermark
        if start is not None and read.position < start:
            code = "position_lost"
            where = f"before its first offset, {start}"
        elif end is not None and read.position - read.moved > end:
            code = "position_beyond"
            where = f"beyond its end, {end}"
        else:
            continue
        yield blocking_finding(
            code,
            f"The group's position in {read.source}, {read.position}, is {where}: readers get"
            " OffsetOutOfRange.",
            f"Stop the members and run `aegis group reset {observed.name} --to earliest --topic"
            f" {read.source.topic}`, or call seek() in the program.",
        )


def _without_members(observed: ObservedGroup) -> Iterator[Finding]:
    if observed.members or observed.lag == 0:
        return
    # The member that has left last, if it never acknowledged a message.
    last = observed.group.last
    if last is not None:
        yield blocking_finding(
            "nothing_acknowledged",
            f"{_described(last)}, the last one of group {observed.name}, got"
            f" {pluralize(last.unacknowledged, 'message')} and acknowledged none, so the next"
            " member gets them again.",
            HOW_TO_ACKNOWLEDGE,
            who=(last.member_id,),
        )
    behind = [read for read in observed.progress if read.lag]
    yield blocking_finding(
        "no_members",
        f"Nobody reads: group {observed.name} has no members, and"
        f" {_waiting(observed.progress)} in {pluralize(len(behind), 'partition')}.",
        f'Start a consumer with group_id="{observed.name}".',
    )


def _missing_topics(observed: ObservedGroup) -> Iterator[Finding]:
    wanted: defaultdict[str, list[str]] = defaultdict(list)
    for member in observed.members:
        for topic in member.topics:
            if topic not in observed.topics and not any(sign in topic for sign in "*?["):
                wanted[topic].append(member.member_id)
    for topic, names in sorted(wanted.items()):
        yield Finding(
            "no_such_topic",
            f"{join_names(names)} subscribed to topic {topic}, which does not exist.",
            f"Create it (`aegis topic create {topic}`), or correct the name in the application.",
            blocks=not observed.progress,
            who=tuple(names),
        )


def _dying_members(observed: ObservedGroup) -> Iterator[Finding]:
    for member in observed.members:
        if member.connected and not _is_silent(member):
            continue
        why = "is silent" if member.connected else "has lost its connection"
        yield Finding(
            "member_expiring",
            f"{_described(member)} {why} and counts as dead in"
            f" {rough_duration(member.silent_until_ms)};"
            f" then its {pluralize(len(member.assigned), 'partition')} go to others.",
            "If its process is gone, wait. If it runs, check its connection to the cluster.",
            blocks=bool(member.assigned),
            who=(member.member_id,),
        )


def _moving(observed: ObservedGroup) -> Iterator[Finding]:
    """Partitions that one member must give up before another may read them."""
    takers = {
        partition: member
        for member in observed.members
        for partition in set(member.target).difference(member.assigned)
    }
    for member in observed.members:
        if not member.revoking:
            continue
        to = sorted({takers[p].member_id for p in member.revoking if p in takers})
        yield blocking_finding(
            "moving",
            f"{_described(member)} is releasing"
            f" {join_names(map(str, member.revoking))}{f' for {join_names(to)}' if to else ''},"
            " once its handler has finished its messages.",
            f"It has {REBALANCE_MINUTES} minutes; if its handler hangs, restart that process.",
            who=(member.member_id, *to),
        )


def _unheld(observed: ObservedGroup) -> Iterator[Finding]:
    if not observed.members:
        return
    followed = {partition.topic for member in observed.members for partition in member.target}
    free = [
        read
        for read in observed.progress
        if read.lag and read.source not in observed.holders and read.source.topic in followed
    ]
    if free:
        yield blocking_finding(
            "unheld",
            f"No member reads {join_names(str(read.source) for read in free)} at this moment, where"
            f" {_waiting(free)}.",
            "Assigning partitions takes a heartbeat or two; ask again.",
        )
    left = sorted({read.source.topic for read in observed.progress if read.lag} - followed)
    if left:
        yield Finding(
            "not_followed",
            f"No member subscribes to {join_names(left)} any more, where the group has positions.",
            "If that is not intended, start a consumer that does.",
        )


def _before_boundaries(observed: ObservedGroup) -> Iterator[Finding]:
    """The members for which others wait, because their topic has grown."""
    holders = observed.holders
    for topic, boundary in sorted(observed.boundaries.items()):
        reads = [read for read in observed.progress if read.source.topic == topic]
        held = [read for read in reads if read.lag and observed.is_held(read)]
        behind = [read for read in reads if read.start < end_of(boundary, read.source.partition)]
        members = {holders[read.source].member_id for read in behind if read.source in holders}
        if not (held and members):
            continue
        left = sum(boundary[read.source.partition] - read.start for read in behind)
        yield Finding(
            "before_boundary",
            f"{topic} has gained partitions. To keep each key's order, {_waiting(held)} in"
            f" {join_names(str(read.source) for read in held)} until {join_names(sorted(members))}"
            f" {'has' if len(members) == 1 else 'have'} committed {pluralize(left, 'older offset')}"
            f" in {join_names(str(read.source) for read in behind)}.",
            "Have those messages acknowledged. If the order does not matter, subscribe with"
            " ordered=False.",
            blocks=not all(read.moved for read in behind),
            who=tuple(sorted(members)),
        )


def _stuck(observed: ObservedGroup) -> Iterator[Finding]:
    stuck: defaultdict[str, list[ObservedProgress]] = defaultdict(list)
    members = {member.member_id: member for member in observed.members}
    for read in observed.progress:
        holder = observed.holders.get(read.source)
        partition = read.partition
        if holder is None or partition is None or not read.is_stuck or observed.is_held(read):
            continue
        is_readable = read.start >= (partition.log_start or 0)
        if partition.last_stable is not None and read.start >= partition.last_stable:
            yield from behind_transaction(partition)
        elif holder.connected and not _is_silent(holder) and is_readable:
            stuck[holder.member_id].append(read)
    for name, held in sorted(stuck.items()):
        yield _not_committing(members[name], held)


def _not_committing(member: MemberDescription, held: list[ObservedProgress]) -> Finding:
    ages = [read.committed_ms_ago for read in held if read.committed_ms_ago is not None]
    since = f"for {rough_duration(min(ages))}" if ages else "yet"
    why = "so its handler is slow or stuck, or does not call ack()"
    do = (
        f"Look at that process, {member.client or member.member_id}. If you restart it, another"
        " member continues from the last committed offsets."
    )
    if member.unacknowledged:
        why = (
            f"and got {pluralize(member.unacknowledged, 'message')} and acknowledged none: it still"
            " handles the first ones, or never calls ack()"
        )
        do = f"{HOW_TO_ACKNOWLEDGE} {do}"
    return blocking_finding(
        "not_committing",
        f"{_described(member)} holds {join_names(str(read.source) for read in held)} and has"
        f" committed nothing there {since}, while"
        f" {_waiting(held)}. It is alive, {why}.",
        do,
        who=(member.member_id,),
    )


def _trend(observed: ObservedGroup) -> Iterator[Finding]:
    moving = [read for read in observed.progress if read.lag and read.moved > 0]
    if not moving:
        return
    per_s = 1000 / observed.watched_ms
    moved = sum(read.moved for read in moving) * per_s
    grew = sum(read.grew for read in moving) * per_s
    lag = sum(read.lag for read in moving)
    if grew > moved:
        yield Finding(
            "falling_behind",
            f"The group reads {moved:.0f} messages/s and {grew:.0f}/s come in: the lag grows.",
            "Add members, up to one for each partition, or make the handler faster.",
        )
    elif moved > grew:
        eta = rough_duration(round(lag / (moved - grew) * 1000))
        yield Finding(
            "catching_up",
            f"The group reads {moved:.0f} messages/s and {grew:.0f}/s come in: no lag in {eta}.",
        )


def _idle(observed: ObservedGroup) -> Iterator[Finding]:
    idle = [m.member_id for m in observed.members if not (m.assigned or m.revoking or m.target)]
    if idle and observed.progress:
        yield Finding(
            "idle_members",
            f"{join_names(idle)} {'has' if len(idle) == 1 else 'have'} nothing to read:"
            f" {pluralize(len(observed.members), 'member', 'share')}"
            f" {pluralize(len(observed.holders), 'partition')}.",
            "They are a reserve; with more partitions they would have work.",
            who=tuple(idle),
        )
