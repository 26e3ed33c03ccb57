"""Explains why a consumer group makes no progress, from two looks at it a moment apart."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.limits import GROUP_MEMBERS_MAX
from aegis_cluster.monitoring.explain.findings import Finding, blocking, counted, listed, seconds
from aegis_cluster.monitoring.explain.partitions import behind_transaction, without_leader

if TYPE_CHECKING:
    from aegis_cluster.client.read.consumer_group import GroupDescription, MemberDescription
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.monitoring.explain.partitions import PartitionFacts

REBALANCE_MINUTES: Final = 5
"""As `limits.REBALANCE_TIMEOUT_MS`: a member that keeps a partition for longer is removed."""
SILENT_SHARE: Final = 1 / 3
"""A member is silent if less than this share of its session is left: two heartbeats are missing."""
HOW_TO_ACKNOWLEDGE: Final = (
    "Call ack() on each message that is done, or subscribe with ack_mode=AckMode.AUTO."
)


@dataclass(frozen=True, slots=True)
class ProgressFacts:
    """One partition that the group reads, or has read.

    position: the committed offset; None before the first commit.
    committed_ms_ago: by our clock.
    moved, grew: how far position and high watermark went between the two looks. Each look asks for
        the high watermarks first, so a position may be ahead of them.
    """

    source: TopicPartition
    partition: PartitionFacts | None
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


@dataclass(frozen=True, slots=True)
class GroupFacts:
    """A group at the second look.

    topics: all that exist.
    unknown: see `GroupLag`.
    """

    group: GroupDescription
    progress: tuple[ProgressFacts, ...]
    topics: Collection[str]
    watched_ms: int
    unknown: str | None = None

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


def _described(member: MemberDescription) -> str:
    client = f" ({member.client})" if member.client else ""
    return f"member {member.member_id}{client}"


def _is_silent(member: MemberDescription) -> bool:
    return member.silent_until_ms < member.session_timeout_ms * SILENT_SHARE


def explain_group(facts: GroupFacts) -> list[Finding]:
    """Find everything that stops or slows the group, in the order in which to check it."""
    findings = [
        *without_leader(read.partition for read in facts.progress),
        *_unreported(facts),
        *_lost_positions(facts),
        *_without_members(facts),
        *_missing_topics(facts),
        *_dying_members(facts),
        *_moving(facts),
        *_unheld(facts),
        *_stuck(facts),
        *_trend(facts),
        *_idle(facts),
        *_full(facts),
    ]
    if (facts.lag or not facts.unknown) and not any(finding.blocks for finding in findings):
        findings.insert(0, _well(facts))
    return [*findings, *unknown_lag(facts.name, facts.unknown)]


def unknown_lag(group: str, why: str | None) -> Iterator[Finding]:
    if why:
        yield Finding("lag_unknown", f"The lag of group {group} is unknown. {why}")


def _waiting(reads: Collection[ProgressFacts]) -> str:
    is_bound = any(read.lag and read.position is None for read in reads)
    return "up to " * is_bound + counted(sum(read.lag for read in reads), "message", "wait")


def _well(facts: GroupFacts) -> Finding:
    held = len(facts.holders)
    who = f"{counted(len(facts.members), 'member', 'hold')} {counted(held, 'partition')}"
    if not facts.members:
        return Finding("idle", f"Group {facts.name} has no members, and nothing waits for it.")
    if facts.lag == 0:
        return Finding("keeps_up", f"Group {facts.name} keeps up: {who}, and nothing waits.")
    return Finding(
        "moves",
        f"Group {facts.name} makes progress: {who}, {_waiting(facts.progress)}.",
    )


def _full(facts: GroupFacts) -> Iterator[Finding]:
    if len(facts.members) >= GROUP_MEMBERS_MAX:
        yield Finding(
            "limit_members",
            f"Group {facts.name} has {GROUP_MEMBERS_MAX:,} members, which is the limit, so further"
            " ones cannot join.",
        )


def _unreported(facts: GroupFacts) -> Iterator[Finding]:
    """Partitions whose messages we cannot count."""
    held = [
        read.source
        for read in facts.progress
        if read.partition is None and read.source in facts.holders
    ]
    if held:
        yield blocking(
            "not_reported",
            f"No node that answers reports on {listed(map(str, held))}, so it is unknown whether"
            " messages wait there.",
            "Ask again in a moment; if that does not help, look at `aegis cluster status`.",
        )


def _lost_positions(facts: GroupFacts) -> Iterator[Finding]:
    for read in facts.progress:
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
        yield blocking(
            code,
            f"The group's position in {read.source}, {read.position}, is {where}: readers get"
            " OffsetOutOfRange.",
            f"Stop the members and run `aegis group reset {facts.name} --to earliest --topic"
            f" {read.source.topic}`, or call seek() in the program.",
        )


def _without_members(facts: GroupFacts) -> Iterator[Finding]:
    if facts.members or facts.lag == 0:
        return
    last = facts.group.last
    if last is not None:
        yield blocking(
            "nothing_acknowledged",
            f"{_described(last)}, the last one of group {facts.name}, got"
            f" {counted(last.unacknowledged, 'message')} and acknowledged none, so the next member"
            " gets them again.",
            HOW_TO_ACKNOWLEDGE,
            who=(last.member_id,),
        )
    behind = [read for read in facts.progress if read.lag]
    yield blocking(
        "no_members",
        f"Nobody reads: group {facts.name} has no members, and"
        f" {_waiting(facts.progress)} in {counted(len(behind), 'partition')}.",
        f'Start a consumer with group_id="{facts.name}".',
    )


def _missing_topics(facts: GroupFacts) -> Iterator[Finding]:
    wanted: defaultdict[str, list[str]] = defaultdict(list)
    for member in facts.members:
        for topic in member.topics:
            if topic not in facts.topics and not any(sign in topic for sign in "*?["):
                wanted[topic].append(member.member_id)
    for topic, names in sorted(wanted.items()):
        yield Finding(
            "no_such_topic",
            f"{listed(names)} subscribed to topic {topic}, which does not exist.",
            f"Create it (`aegis topic create {topic}`), or correct the name in the application.",
            blocks=not facts.progress,
            who=tuple(names),
        )


def _dying_members(facts: GroupFacts) -> Iterator[Finding]:
    for member in facts.members:
        if member.connected and not _is_silent(member):
            continue
        why = "is silent" if member.connected else "has lost its connection"
        yield Finding(
            "member_expiring",
            f"{_described(member)} {why} and counts as dead in {seconds(member.silent_until_ms)};"
            f" then its {counted(len(member.assigned), 'partition')} go to others.",
            "If its process is gone, wait. If it runs, check its connection to the cluster.",
            blocks=bool(member.assigned),
            who=(member.member_id,),
        )


def _moving(facts: GroupFacts) -> Iterator[Finding]:
    """Partitions that one member must give up before another may read them."""
    takers = {
        partition: member
        for member in facts.members
        for partition in set(member.target).difference(member.assigned)
    }
    for member in facts.members:
        if not member.revoking:
            continue
        to = sorted({takers[p].member_id for p in member.revoking if p in takers})
        yield blocking(
            "moving",
            f"{_described(member)} is giving up {listed(map(str, member.revoking))}"
            f"{f' for {listed(to)}' if to else ''}, once its handler has finished its messages.",
            f"It has {REBALANCE_MINUTES} minutes; if its handler hangs, restart that process.",
            who=(member.member_id, *to),
        )


def _unheld(facts: GroupFacts) -> Iterator[Finding]:
    if not facts.members:
        return
    followed = {partition.topic for member in facts.members for partition in member.target}
    free = [
        read
        for read in facts.progress
        if read.lag and read.source not in facts.holders and read.source.topic in followed
    ]
    if free:
        yield blocking(
            "unheld",
            f"No member reads {listed(str(read.source) for read in free)} at this moment, where"
            f" {_waiting(free)}.",
            "Assigning partitions takes a heartbeat or two; ask again.",
        )
    left = sorted({read.source.topic for read in facts.progress if read.lag} - followed)
    if left:
        yield Finding(
            "not_followed",
            f"No member subscribes to {listed(left)} any more, where the group has positions.",
            "If that is not intended, start a consumer that does.",
        )


def _stuck(facts: GroupFacts) -> Iterator[Finding]:
    stuck: defaultdict[str, list[ProgressFacts]] = defaultdict(list)
    members = {member.member_id: member for member in facts.members}
    for read in facts.progress:
        holder = facts.holders.get(read.source)
        partition = read.partition
        if holder is None or partition is None or not read.is_stuck:
            continue
        is_readable = read.start >= (partition.log_start or 0)
        if partition.last_stable is not None and read.start >= partition.last_stable:
            yield from behind_transaction(partition)
        elif holder.connected and not _is_silent(holder) and is_readable:
            stuck[holder.member_id].append(read)
    for name, held in sorted(stuck.items()):
        yield _not_committing(members[name], held)


def _not_committing(member: MemberDescription, held: list[ProgressFacts]) -> Finding:
    ages = [read.committed_ms_ago for read in held if read.committed_ms_ago is not None]
    since = f"for {seconds(min(ages))}" if ages else "yet"
    why = "so its handler is slow or stuck, or does not call ack()"
    do = (
        f"Look at that process, {member.client or member.member_id}. If you restart it, another"
        " member continues from the last committed offsets."
    )
    if member.unacknowledged:
        why = (
            f"and got {counted(member.unacknowledged, 'message')} and acknowledged none: it still"
            " handles the first ones, or never calls ack()"
        )
        do = f"{HOW_TO_ACKNOWLEDGE} {do}"
    return blocking(
        "not_committing",
        f"{_described(member)} holds {listed(str(read.source) for read in held)} and has committed"
        f" nothing there {since}, while"
        f" {_waiting(held)}. It is alive, {why}.",
        do,
        who=(member.member_id,),
    )


def _trend(facts: GroupFacts) -> Iterator[Finding]:
    moving = [read for read in facts.progress if read.lag and read.moved > 0]
    if not moving:
        return
    per_s = 1000 / facts.watched_ms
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
        eta = seconds(round(lag / (moved - grew) * 1000))
        yield Finding(
            "catching_up",
            f"The group reads {moved:.0f} messages/s and {grew:.0f}/s come in: no lag in {eta}.",
        )


def _idle(facts: GroupFacts) -> Iterator[Finding]:
    idle = [m.member_id for m in facts.members if not (m.assigned or m.revoking or m.target)]
    if idle and facts.progress:
        yield Finding(
            "idle_members",
            f"{listed(idle)} {'has' if len(idle) == 1 else 'have'} nothing to read:"
            f" {counted(len(facts.members), 'member', 'share')}"
            f" {counted(len(facts.holders), 'partition')}.",
            "They are a reserve; with more partitions they would have work.",
            who=tuple(idle),
        )
