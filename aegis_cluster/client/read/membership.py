"""A subscriber's membership in a consumer group: its partitions and their positions.

The coordinator assigns partitions to this member. For a revoked partition, the member stops
delivering messages, waits for its handlers, commits the position, and then reports that it has
given the partition up. A new partition is read from the group's position on. The other partitions
continue meanwhile.

Its parts are `positions` (what was delivered and handled), `commits` and `transactions`.

The rules it protects: only positions of handled messages are committed; a partition that was given
up is not read; a member that its group has excluded drops its state and joins again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.basics.concurrency.failure import caused_by
from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.client.connection.coordinators import positions_of
from aegis_cluster.client.message import Offset, offset_in
from aegis_cluster.client.read.heartbeats import Assigned, GroupSession
from aegis_cluster.client.read.member_commits import MemberCommits
from aegis_cluster.client.read.member_positions import MemberPositions
from aegis_cluster.client.read.member_transactions import MemberTransactions
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.errors import (
    AegisError,
    MemberFenced,
    Misuse,
    NotReady,
    RequestTimeout,
)
from aegis_cluster.wire.messages.groups import FROM_BEGINNING, numbers_by_topic

if TYPE_CHECKING:
    from aegis_cluster.client.connection.background import BackgroundThread
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.heartbeats import MemberConfig, MembershipEvent
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import FoundOffsets

    Callback = Callable[[list[TopicPartition]], Awaitable[None]]

IDLE_S: Final = 1.0
"""If the program waits for new messages this long, it will not acknowledge the old ones."""
RETRY: Final = Backoff(0.1, 0.1)
PENDING_S: Final = 1.0
"""Seconds to wait for a position that an open transaction may still change, before the assignment
is checked again."""

log = logging.getLogger(__name__)


class MemberReader(Protocol):
    """The part of a subscriber that its membership uses; see `ReadBuffer`."""

    def begin(self, positions: Mapping[TopicPartition, int]) -> None:
        """Start to read these partitions, each from its position on."""

    def stop(self, partitions: Iterable[TopicPartition], /) -> None:
        """Deliver no more messages of these partitions, and drop the fetched ones."""

    def end_run(self) -> None:
        """Report to `positions` the messages that were delivered on the fast path (a run)."""

    is_waiting: bool
    """Whether the program is waiting for a message."""


class Membership:
    """The membership of one subscriber; belongs to one event loop."""

    def __init__(
        self,
        *,
        cluster: ClusterClient,
        background: BackgroundThread,
        config: MemberConfig,
        start: Offset,
        latest: Callable[[TopicInfo, float], Awaitable[dict[int, int]]] | None = None,
        keeps_positions: bool,
        in_transactions: bool = False,
        timeout: float,
        reading: MemberReader,
        on_assigned: Callback,
        on_revoked: Callback,
        on_failure: Callable[[AegisError], None] = lambda _: None,
        may_stay: Callable[[], bool] = lambda: True,
    ) -> None:
        """Prepare to `join`.

        latest: finds the start `LATEST` for the first assignment, by a deadline.
        on_failure: gets an error that ends the membership, unless `join` raises it.
        may_stay: called before each heartbeat; if it returns False, the member leaves.
        """
        self._on_failure = on_failure
        self._on_assigned = on_assigned
        self._on_revoked = on_revoked
        self._cluster = cluster
        self._config = config
        self._start = start
        self._latest = latest
        self.keeps_positions = keeps_positions
        self._in_transactions = in_transactions
        self._timeout = timeout
        self._reading = reading
        self.positions = MemberPositions(
            reading.end_run, are_kept=keeps_positions, in_transactions=in_transactions
        )
        self.commits = MemberCommits(cluster, config, self.positions, timeout, self._lost)
        self.transactions = MemberTransactions(cluster, config.group, self.positions, self.commits)
        self._session = GroupSession(
            background, config, self._on_news, lambda: self.positions.unacknowledged, may_stay
        )
        self._heard = asyncio.Event()
        self._joined = asyncio.Event()
        self._fenced = False
        self.has_lost_messages = False
        """Whether an exclusion has taken uncommitted messages since the program last asked for
        any. Its next commit finds nothing to send, and must not pass for theirs."""
        self._failure: AegisError | None = None
        self._problem: AegisError | None = None
        """Why the last assignment could not be followed."""
        self._closed = False
        self._revoked: set[TopicPartition] = set()
        """Partitions for which `on_revoked` was called already."""
        self._tasks = Tasks(self._broke_down)

    # ---- for the subscriber

    @property
    def group(self) -> str:
        return self._config.group

    @property
    def member_id(self) -> str:
        """The name of the member in its group."""
        return self._config.name

    async def join(self, deadline: float) -> None:
        """Become a member. Raises `MemberInUse`, `Throttled`, `RequestTimeout`."""
        self._session.join()
        self._tasks.start(self._follow())
        if self.keeps_positions:
            self._tasks.start(self.commits.commit_now_and_then())
        if not await is_set_within(self._joined, deadline - self._cluster.now()):
            problem = self._session.problem or self._problem
            why = (
                f" {problem}" if problem else f" Nobody answered.{self._cluster.unreachable_hint()}"
            )
            raise RequestTimeout(f"Group {self._config.group} could not be joined in time.{why}")
        self.check()

    def _broke_down(self, error: BaseException) -> None:
        """End the membership if a task fails, so that the reader does not wait for ever."""
        self._fail(_broken(error))
        self.positions.progress.set()
        self._reading.stop(sorted(self.positions.current))

    def _fail(self, error: AegisError) -> None:
        if self._failure is None:
            self._failure = error
            if self._joined.is_set() and not self._closed:
                self._on_failure(error)
        self._joined.set()

    @property
    def has_failed(self) -> bool:
        """Whether an error has ended the membership."""
        return self._failure is not None

    def check(self) -> None:
        """Raise the error that has ended the membership."""
        if self._failure is not None:
            raise self._failure

    def check_nothing_lost(self) -> None:
        """Raise `MemberFenced` once for the messages that an exclusion has taken."""
        if self.has_lost_messages:
            self.has_lost_messages = False
            raise MemberFenced(
                f"Group {self.group} has excluded this member. Uncommitted messages are delivered"
                " again."
            )

    async def close(self, *, has_begun: bool = True) -> None:
        """Give up all partitions, commit, and leave the group. Errors of `on_revoked` are raised at
        the end.

        has_begun: whether the subscriber's `async with` block was entered. If not, there is nothing
            to commit.
        """
        self._closed = True
        self._joined.set()
        try:
            await self._tasks.close()
            await self._on_revoked(self._not_yet_revoked(self.positions.current))
        finally:
            await self._commit_and_leave(has_begun=has_begun)

    async def _commit_and_leave(self, *, has_begun: bool) -> None:
        try:
            if has_begun and self.positions.commits_itself and self.commits.assignment is not None:
                await self.commits.commit_last()
        except asyncio.CancelledError:
            self.commits.warn_of_repeats("The application did not wait for the last commit.")
            raise
        finally:
            self.positions.current.clear()
            await self._session.leave(is_awaited=has_begun)

    # ---- assignments by the coordinator

    def _on_news(self, news: MembershipEvent) -> None:
        if isinstance(news, Assigned):
            self.commits.reassign(news)
        elif isinstance(news, MemberFenced):
            self._fenced = True
        else:
            self._fail(news)
            self._reading.stop(())
        self._heard.set()

    def _lost(self, session: str) -> None:
        """Deliver no messages until this member has joined again, because the group has excluded
        it."""
        if self.commits.assignment is not None and self.commits.assignment.session == session:
            self._reading.stop(sorted(self.positions.current))
            self._fenced = True
            self._heard.set()

    async def _follow(self) -> None:
        """Read the partitions that the coordinator assigns, and follow each change."""
        while self._failure is None:
            await self._heard.wait()
            self._heard.clear()
            try:
                if self._fenced:
                    await self._join_again()
                elif self.commits.assignment is not None:
                    await self._reconcile(self.commits.assignment)
                    self._joined.set()
            except AegisError as error:
                self._problem = error
                # The cluster does not answer: try again soon. If the transaction of a dead member
                # has to end first, `join` returns nevertheless, because this program may be the one
                # that ends it.
                if self._in_transactions:
                    self._joined.set()
                await asyncio.sleep(RETRY.pause_s(0, error))
                self._heard.set()

    async def _join_again(self) -> None:
        lost = sorted(self.positions.current)
        self.commits.warn_of_repeats("The group has excluded this member.")
        if self.positions.has_uncommitted and not self._reading.is_waiting:
            self.has_lost_messages = True
        self._reading.stop(lost)
        if self._in_transactions:
            self.transactions.note_lost(lost)
        self.positions.current.clear()
        self.positions.committed.clear()
        self.commits.reassign(None)
        await self._call(self._on_revoked, self._not_yet_revoked(lost))
        self.commits.assignment = None  # also drop an assignment of the old session
        self._fenced = False
        self._session.join()

    async def _call(self, callback: Callback, partitions: Iterable[TopicPartition]) -> None:
        """Call a callback of the program. An `AegisError` in it ends the membership, like any other
        error. Otherwise `_follow` would retry, as after an error of the coordinator."""
        try:
            await callback(sorted(partitions))
        except AegisError as error:
            self._on_news(_broken(error))
            raise
        if self._closed:  # the callback has closed the subscriber
            raise asyncio.CancelledError

    def _not_yet_revoked(self, partitions: Iterable[TopicPartition]) -> list[TopicPartition]:
        """The partitions for which `on_revoked` still has to be called."""
        going = sorted(set(partitions) - self._revoked)
        self._revoked.update(going)
        return going

    async def _reconcile(self, news: Assigned) -> None:
        gone = self.positions.partitions - news.partitions
        new = news.partitions - self.positions.partitions
        # Report new partitions before reading them. Otherwise another member could get them, too.
        self._session.reads(self.positions.partitions | new, news.version)
        if gone:
            await self._give_up(gone)
            self._session.reads(self.positions.partitions | new, news.version)
        if new:
            await self._take(new, news.logs)

    async def _give_up(self, gone: frozenset[TopicPartition]) -> None:
        self._reading.stop(gone)
        await self._until_handled(gone)
        await self._call(self._on_revoked, self._not_yet_revoked(gone))
        if self._in_transactions:
            self.transactions.note_lost(gone)
        if self.positions.commits_itself:
            await self.commits.commit_last()
        self.positions.remove(gone)

    async def _until_handled(self, partitions: frozenset[TopicPartition]) -> None:
        """Wait until the handlers of these partitions have finished."""
        while any(
            not self.positions.current[partition].is_idle
            for partition in partitions
            if partition in self.positions.current
        ):
            self.positions.progress.clear()
            if (
                not await is_set_within(self.positions.progress, IDLE_S)
                and self._reading.is_waiting
            ):
                return

    async def _take(self, new: frozenset[TopicPartition], logs: Mapping[str, int]) -> None:
        deadline = self._cluster.now() + self._timeout
        group = self._config.group
        pending_deadline = self._cluster.now() + PENDING_S if self._in_transactions else deadline
        until = min(deadline, pending_deadline)
        self._forget_deleted()
        await self._look_up(sorted(new), logs, deadline)
        stored = await positions_of(self._cluster, group, new, until, stable=True)
        positions = {partition: at.offset for partition, at in stored.items() if at.offset >= 0}
        committed = dict(positions)
        later = {partition for partition, at in stored.items() if at.offset == FROM_BEGINNING}
        if self._start != Offset.EARLIEST:
            later |= await self._added_since_commit(set(new) - set(positions), deadline)
        positions |= await self._starts_of(set(new) - set(positions) - later, self._start, deadline)
        positions |= await self._starts_of(later, Offset.EARLIEST, deadline)
        self._latest = None
        for partition, offset in positions.items():
            self.positions.add(partition, offset)
            self._revoked.discard(partition)
        # Commit a start such as LATEST. Otherwise a restart would skip the messages since then.
        self.positions.committed |= committed
        new_starts = {p: offset for p, offset in positions.items() if p not in committed}
        starts = {
            p: offset for p, offset in new_starts.items() if self.positions.sought.get(p) != offset
        }
        if self._in_transactions and starts:  # at once, without a transaction
            deadline = self._cluster.now() + self._timeout
            try:
                async with self.commits.alone(deadline):
                    await self.commits.send(starts, deadline)
                    self.positions.committed.update(starts)
            except AegisError:
                for partition in new:  # they are not read yet, so that `_follow` tries them again
                    self.positions.current.pop(partition, None)
                raise
        self.positions.note_move()
        await self._call(self._on_assigned, new)
        here = [partition for partition in positions if self._is_still(partition)]
        self._reading.begin(
            {partition: self.positions.current[partition].position for partition in here}
        )

    def _forget_deleted(self) -> None:
        """Forget the partitions that were given up, and whose topic no longer exists."""
        for partition in self.positions.logs.keys() - self.positions.current.keys():
            if self._cluster.metadata.is_deleted(partition.topic):
                del self.positions.logs[partition]
                self._revoked.discard(partition)
                self.positions.sought.pop(partition, None)

    async def _look_up(
        self, partitions: Iterable[TopicPartition], logs: Mapping[str, int], deadline: float
    ) -> None:
        """Find the partitions' Raft log ids. Raises `NotReady` if the metadata lacks them, or
        if the coordinator has assigned partitions of an older topic with that name."""
        partitions = list(partitions)
        await self._cluster.look_up((partition.topic for partition in partitions), deadline)
        for partition in partitions:
            info = await self._cluster.topic(partition.topic, deadline)
            if not _holds(info, partition, logs):
                await self._cluster.refresh([partition.topic], deadline)
                info = await self._cluster.topic(partition.topic, deadline)
            if not _holds(info, partition, logs):
                raise NotReady(f"{partition} is not known here yet.")
            self.positions.logs[partition] = info.partitions[partition.partition].log_id

    def _is_still(self, partition: TopicPartition) -> bool:
        """Whether the topic is still the one that was looked up. If it was deleted, the coordinator
        will change the assignment soon."""
        info = self._cluster.metadata.topics.get(partition.topic)
        now = () if info is None else info.partitions[partition.partition : partition.partition + 1]
        return [described.log_id for described in now] == [self.positions.logs[partition]]

    async def _added_since_commit(
        self, partitions: set[TopicPartition], deadline: float
    ) -> set[TopicPartition]:
        """Return those of the partitions that are newer than the group's offsets. The coordinator
        does not know that of a group that was imported, or that Kafka's clients have used."""
        topics = self._cluster.metadata.topics
        growths = {p.topic: topics[p.topic].growth for p in partitions if p.topic in topics}
        if not any(growth.boundaries for growth in growths.values()):
            return set()
        offsets: dict[str, dict[int, int]] = {topic: {} for topic in growths}
        for known, at in (await positions_of(self._cluster, self.group, None, deadline)).items():
            if known.topic in offsets and at.offset >= 0:
                offsets[known.topic][known.partition] = at.offset
        firsts = {topic: growths[topic].first_added_after(offsets[topic]) for topic in growths}
        return {p for p in partitions if p.partition >= (firsts.get(p.topic) or math.inf)}

    async def _starts_of(
        self, partitions: set[TopicPartition], start: Offset, deadline: float
    ) -> dict[TopicPartition, int]:
        """The first offset to read in partitions without a position of the group."""
        starts: dict[TopicPartition, int] = {}
        numbers = numbers_by_topic(partitions)
        if start == Offset.LATEST and self._latest is not None:
            for topic in numbers:
                found = await self._latest(await self._cluster.topic(topic, deadline), deadline)
                starts |= {p: found[p.partition] for p in partitions if p.topic == topic}
            return starts

        def ask(topic: str) -> Awaitable[dict[int, FoundOffsets]]:
            return offsets_at(
                self._cluster, topic, deadline, time_ms=start.time_ms, only=numbers[topic]
            )

        ends = dict(zip(numbers, await map_concurrently(ask, numbers), strict=True))
        for partition in sorted(partitions):
            offsets = ends[partition.topic][partition.partition]
            # The messages of an open transaction are either all read or all skipped.
            starts[partition] = offset_in(offsets, start, offsets.last_stable_offset)
            if starts[partition] > offsets.high_watermark:
                self.positions.sought[partition] = starts[partition]
        return starts


def _broken(error: BaseException) -> AegisError:
    return caused_by(error, Misuse(f"The membership has ended because of an error: {error!r}."))


def _holds(info: TopicInfo, partition: TopicPartition, logs: Mapping[str, int]) -> bool:
    """Whether the topic has this partition, and is the one that the coordinator has assigned."""
    first = info.identity
    return partition.partition < len(info.partitions) and logs.get(info.name, first) == first
