"""A subscriber's membership in a consumer group: its partitions and their positions.

The coordinator assigns partitions to this member. For a revoked partition, the member stops
delivering messages, waits for its handlers, commits the position, and then reports that it has
given the partition up. A new partition is read from the group's position on. The other partitions
continue meanwhile.

The rules it protects: only positions of handled messages are committed; a partition that was given
up is not read; a member that its group has excluded drops its state and joins again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.basics.concurrency.failure import caused_by
from aegis_cluster.basics.concurrency.tasks import Tasks, together
from aegis_cluster.basics.concurrency.waiting import held, is_set_within
from aegis_cluster.client.connection.coordinators import commit_positions, positions_of
from aegis_cluster.client.message import Offset, offset_in
from aegis_cluster.client.read.heartbeats import Assigned, GroupSession
from aegis_cluster.client.read.offsets import offsets_of
from aegis_cluster.client.read.progress import Handled
from aegis_cluster.client.read.time_lookup import offsets_at
from aegis_cluster.errors import (
    AegisError,
    MemberFenced,
    Misuse,
    NotReady,
    OffsetOutOfRange,
    OutcomeUnknown,
    RequestTimeout,
)
from aegis_cluster.wire.messages.groups import FROM_BEGINNING

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from aegis_cluster.client.connection.background import Background
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.read.heartbeats import MemberConfig, News
    from aegis_cluster.ids import LogId, TopicPartition
    from aegis_cluster.wire.descriptions import TopicInfo

    Callback = Callable[[list[TopicPartition]], Awaitable[None]]

COMMIT_EVERY_S: Final = 0.2
"""Seconds between two commits in the background, if positions have moved."""
IDLE_S: Final = 1.0
"""If the program waits for new messages this long, it will not acknowledge the old ones."""
RETRY: Final = Backoff(0.1, 0.1)
PENDING_S: Final = 1.0
"""Seconds to wait for a position that an open transaction may still change, before the assignment
is checked again."""

log = logging.getLogger(__name__)


class Reading(Protocol):
    """What a membership uses of its subscriber; see `ReadBuffer`."""

    def begin(self, positions: Mapping[TopicPartition, int]) -> None:
        """Start to read these partitions, each from its position on."""

    def stop(self, partitions: Iterable[TopicPartition], /) -> None:
        """Deliver no more messages of these partitions, and drop the fetched ones."""

    def end_run(self) -> None:
        """Call `run_handed_out` for messages that were delivered and not reported yet."""

    is_waiting: bool
    """Whether the program is waiting for a message."""


class Membership:
    """The membership of one subscriber; belongs to one event loop."""

    def __init__(
        self,
        *,
        cluster: ClusterClient,
        background: Background,
        config: MemberConfig,
        start: Offset,
        keeps_positions: bool,
        in_transactions: bool = False,
        timeout: float,
        reading: Reading,
        on_assigned: Callback,
        on_revoked: Callback,
        on_failure: Callable[[AegisError], None] = lambda _: None,
    ) -> None:
        """on_failure: gets an error that ends the membership, unless `join` raises it."""
        self._on_failure = on_failure
        self._on_assigned = on_assigned
        self._on_revoked = on_revoked
        self._cluster = cluster
        self._config = config
        self._start = start
        self._keeps_positions = keeps_positions
        self._commits = keeps_positions and not in_transactions
        """Whether this object commits the positions, instead of transactions."""
        self._in_transactions = in_transactions
        self._lost_in_hand: set[TopicPartition] = set()
        """Partitions that were lost to other members while their messages were being handled here.
        No transaction may commit these messages."""
        self._in_hand: dict[TopicPartition, Handled] = {}
        """The progress objects from which a transaction has its positions. They must be the same
        ones when the positions are committed."""
        self._timeout = timeout
        self._reading = reading
        self._session = GroupSession(background, config, self._hear, lambda: self.unacknowledged)
        self._news: Assigned | None = None
        self._heard = asyncio.Event()
        self._assigned = asyncio.Event()
        """Set when `_news` changes."""
        self._joined = asyncio.Event()
        self._progress = asyncio.Event()
        self._dirty = asyncio.Event()
        self._fenced = False
        self._failure: AegisError | None = None
        self._trouble: AegisError | None = None
        """Why the last assignment could not be followed."""
        self._closed = False
        self._revoked: set[TopicPartition] = set()
        """Partitions for which `on_revoked` was called already."""
        self._partitions: dict[TopicPartition, Handled] = {}
        """The progress in each partition, without the messages of the present run."""
        self._touched: dict[TopicPartition, None] = {}
        """Partitions that may have unhandled messages, or have moved since `_in_use` last ran."""
        self._unsaved: dict[TopicPartition, None] = {}
        """The others whose positions may not be committed. All the rest are never visited."""
        self._logs: dict[TopicPartition, LogId] = {}
        """The log of each partition. A topic that is deleted and created again has other logs."""
        self._messages = 0
        """The number of delivered messages, without those in batches."""
        self._acknowledges = False
        """Whether the program has acknowledged or given back any message."""
        self._committed: dict[TopicPartition, int] = {}
        self._sought: dict[TopicPartition, int] = {}
        """Targets of the program's `seek`, which may be beyond the end of the partition."""
        self._commit_number = 0
        self._committing = asyncio.Lock()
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
        if self._keeps_positions:
            self._tasks.start(self._commit_now_and_then())
        if not await is_set_within(self._joined, deadline - self._cluster.now()):
            trouble = self._session.trouble or self._trouble
            why = f" {trouble}" if trouble else f" Nobody answered.{self._cluster.absent()}"
            raise RequestTimeout(f"Group {self._config.group} could not be joined in time.{why}")
        self.check()

    def _broke_down(self, error: BaseException) -> None:
        """End the membership if a task fails, so that the reader does not wait for ever."""
        self._fail(_broken(error))
        self._progress.set()
        self._reading.stop(sorted(self._handled))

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

    @property
    def _handled(self) -> dict[TopicPartition, Handled]:
        """The progress in each partition."""
        self._reading.end_run()
        return self._partitions

    def _in_use(self) -> dict[TopicPartition, Handled]:
        """The progress in the partitions that have unhandled messages."""
        progress = self._handled
        self._unsaved |= self._touched
        in_use = {p: progress[p] for p in self._touched if p in progress and progress[p].has_open}
        self._touched = dict.fromkeys(in_use)
        return in_use

    def unsaved(self) -> list[TopicPartition]:
        """The partitions that have unhandled messages, or whose positions may not be committed."""
        self._in_use()
        return [partition for partition in self._unsaved if partition in self._partitions]

    def _restart(self, partition: TopicPartition, offset: int) -> None:
        if partition in self._handled:
            self._handled[partition].restart(offset)
            self._touched[partition] = None

    @property
    def partitions(self) -> frozenset[TopicPartition]:
        return frozenset(self._partitions)

    @property
    def has_in_hand(self) -> bool:
        """Whether there are delivered messages that do not count as handled yet."""
        return not all(handled.is_idle for handled in self._in_use().values())

    @property
    def unacknowledged(self) -> int:
        """The number of delivered messages if none was ever acknowledged; else 0."""
        return self._messages if self._commits and not self._acknowledges else 0

    def handed_out(self, partition: TopicPartition, offset: int, *, wanted: bool = True) -> None:
        """Note that a message was delivered. wanted: False if a filter has excluded it."""
        handled = self._partitions.get(partition)
        if not wanted:
            self.passed(partition, offset)
        elif handled is not None and self._keeps_positions:
            handled.handed_out(offset)
            self._touched[partition] = None
            self._messages += 1

    def each_handed_out(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Note that messages were delivered together, and may be handled one by one."""
        handled = self._partitions.get(partition)
        if handled is not None and self._keeps_positions:
            handled.each_out(offsets)
            self._touched[partition] = None
            self._messages += len(offsets)

    def run_handed_out(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Note that messages were delivered one after the other. The program has handled all of
        them, and those before, except the last one."""
        handled = self._partitions.get(partition)
        if handled is not None and self._keeps_positions:
            handled.all_handled()
            handled.handed_out(offsets[-1])
            self._touched[partition] = None
            self._messages += len(offsets)
            self._moved()

    def batch_handed_out(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Note that messages were delivered as one batch."""
        handled = self._handled.get(partition)
        if handled is not None and self._keeps_positions:
            handled.many_out(offsets)
            self._touched[partition] = None

    def batch_handled(self, partition: TopicPartition, offsets: Sequence[int]) -> None:
        """Mark the messages of a batch as handled."""
        self._acknowledges = True
        handled = self._handled.get(partition)
        if handled is not None:
            handled.many_handled(offsets)
            self._moved()

    def batches_handled(self) -> None:
        """Mark all delivered batches as handled."""
        for handled in self._in_use().values():
            handled.batches_handled()
        self._moved()

    def passed(self, partition: TopicPartition, offset: int) -> None:
        """Skip an offset, because a filter has excluded its message or it has none."""
        handled = self._handled.get(partition)
        if handled is not None and self._keeps_positions:
            before = handled.position
            handled.passed(offset)
            if handled.position != before:
                self._touched[partition] = None
                self._moved()

    def handled(self, partition: TopicPartition, offset: int) -> None:
        self._acknowledges = True
        handled = self._handled.get(partition)
        if handled is not None:
            handled.handled(offset)
            self._moved()

    def given_back(self, partition: TopicPartition, offset: int) -> bool:
        """Note that a message has to be delivered again. Returns whether the subscriber has to do
        that; if not, the message will be fetched again."""
        self._acknowledges = True
        handled = self._handled.get(partition)
        return handled is None or handled.given_back(offset) or not self._keeps_positions

    def all_handled(self) -> None:
        """Mark all delivered messages as handled."""
        self._acknowledges = True
        for handled in self._in_use().values():
            handled.all_handled()
        self._moved()

    def moved_to(self, partition: TopicPartition, offset: int) -> None:
        """Move the group's position to the target of the program's `seek`."""
        if partition in self._handled:
            self._restart(partition, offset)
            self._sought[partition] = offset
            self._moved()

    async def commit(self, deadline: float, *, asked: bool = True) -> None:
        """Commit the positions. In transactions, these are only positions after offsets without a
        message for the program, such as the markers of other transactions.

        asked: whether the program has called `commit`; if not, positions beyond the end of their
        partition are skipped. Raises `MemberFenced`, `OffsetOutOfRange`, `RequestTimeout`,
        `OutcomeUnknown`.
        """
        async with self._alone(deadline):
            progress = {partition: self._partitions[partition] for partition in self.unsaved()}
            moved = {p: h for p, h in progress.items() if self._committed.get(p) != h.position}
            self._unsaved = dict.fromkeys(moved)
            # Where a transaction may hold messages, only that transaction moves the position.
            positions = {p: h.position for p, h in moved.items() if self._commits or h.is_settled}
            beyond = await self._beyond_the_end(positions, deadline)
            if beyond and asked:
                raise _out_of_range(*beyond.popitem())
            positions = {p: o for p, o in positions.items() if p not in beyond}
            if positions:
                await self._commit(positions, deadline)
                self._committed.update(positions)

    def _alone(self, deadline: float) -> AbstractAsyncContextManager[None]:
        """Wait for earlier commits, because only one may run at a time. Raises `RequestTimeout`."""
        late = RequestTimeout(f"An earlier commit of group {self._config.group} has no reply yet.")
        return held(self._committing, deadline, late)

    async def _beyond_the_end(
        self, positions: Mapping[TopicPartition, int], deadline: float
    ) -> dict[TopicPartition, tuple[int, int]]:
        """The targets of `seek` that are beyond the end of their partition, with that end."""
        sought = [p for p, offset in positions.items() if self._sought.get(p) == offset]
        beyond = {}
        for partition, offsets in (await offsets_of(self._cluster, sought, deadline)).items():
            if positions[partition] <= offsets.high_watermark:
                del self._sought[partition]
            else:
                beyond[partition] = positions[partition], offsets.high_watermark
        return beyond

    async def claim(self, partition: TopicPartition, upto: int, deadline: float) -> None:
        """With AT_MOST_ONCE, commit a position before the messages below it are delivered. Raises
        the errors of `commit`."""
        self._acknowledges = True
        self._restart(partition, upto)
        await self.commit(deadline)

    async def move(self, partition: TopicPartition, offset: int, deadline: float) -> None:
        """Commit another start for a partition, in `on_assigned`. Unlike a `seek`, this outlasts
        an aborted transaction. Raises the errors of `commit`."""
        async with self._alone(deadline):
            await self._commit({partition: offset}, deadline)
            self._handled[partition], self._committed[partition] = Handled(offset), offset

    async def confirm(self, partition: TopicPartition, deadline: float) -> None:
        """Have the coordinator confirm that a partition is still this member's, by committing its
        position once more. Raises the errors of `commit`."""
        async with self._alone(deadline):
            if partition not in self._committed:
                raise MemberFenced(f"{partition} was revoked.", partition=str(partition))
            await self._commit({partition: self._committed[partition]}, deadline)

    def not_handed_out(self, partition: TopicPartition, offset: int) -> None:
        """Move the position back, because messages from this offset on were committed and not
        delivered."""
        self._restart(partition, offset)

    async def close(self, *, has_begun: bool = True) -> None:
        """Give up all partitions, commit, and leave the group. Errors of `on_revoked` are raised at
        the end.

        has_begun: whether the block was entered. If not, there is nothing to commit.
        """
        self._closed = True
        self._joined.set()
        try:
            await self._tasks.close()
            await self._on_revoked(self._going(self._handled))
        finally:
            await self._commit_and_leave(has_begun=has_begun)

    async def _commit_and_leave(self, *, has_begun: bool) -> None:
        try:
            if has_begun and self._commits and self._news is not None:
                await self._commit_last()
        except asyncio.CancelledError:
            self._warn_of_repeats("The application did not wait for the last commit.")
            raise
        finally:
            self._handled.clear()
            await self._session.leave(is_awaited=has_begun)

    # ---- assignments by the coordinator

    def _hear(self, news: News) -> None:
        if isinstance(news, Assigned):
            self._news = news
            self._assigned.set()
        elif isinstance(news, MemberFenced):
            self._fenced = True
        else:
            self._fail(news)
            self._reading.stop(())
        self._heard.set()

    def _lost(self, session: str) -> None:
        """Deliver no messages until this member has joined again, because the group has excluded
        it."""
        if self._news is not None and self._news.session == session:
            self._reading.stop(sorted(self._handled))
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
                elif self._news is not None:
                    await self._reconcile(self._news)
                    self._joined.set()
            except AegisError as error:
                self._trouble = error
                # The cluster does not answer: try again soon. If the transaction of a dead member
                # has to end first, `join` returns nevertheless, because this program may be the one
                # that ends it.
                if self._in_transactions:
                    self._joined.set()
                await asyncio.sleep(RETRY.pause_s(0, error))
                self._heard.set()

    async def _join_again(self) -> None:
        lost = sorted(self._handled)
        self._warn_of_repeats("The group has excluded this member.")
        self._reading.stop(lost)
        self._note_lost(lost)
        self._handled.clear()
        self._committed.clear()
        self._news = None
        self._assigned.set()
        await self._call(self._on_revoked, self._going(lost))
        self._news, self._fenced = None, False  # also drop an assignment of the old session
        self._session.join()

    async def _call(self, callback: Callback, partitions: Iterable[TopicPartition]) -> None:
        """Call a callback of the program. An `AegisError` in it ends the membership, like any other
        error. Otherwise `_follow` would retry, as after an error of the coordinator."""
        try:
            await callback(sorted(partitions))
        except AegisError as error:
            self._hear(_broken(error))
            raise
        if self._closed:  # the callback has closed the subscriber
            raise asyncio.CancelledError

    def _going(self, partitions: Iterable[TopicPartition]) -> list[TopicPartition]:
        """The partitions for which `on_revoked` still has to be called."""
        going = sorted(set(partitions) - self._revoked)
        self._revoked.update(going)
        return going

    async def _reconcile(self, news: Assigned) -> None:
        gone, new = self.partitions - news.partitions, news.partitions - self.partitions
        # Report new partitions before reading them. Otherwise another member could get them, too.
        self._session.reads(self.partitions | new, news.version)
        if gone:
            await self._give_up(gone)
            self._session.reads(self.partitions | new, news.version)
        if new:
            await self._take(new, news.logs)

    async def _give_up(self, gone: frozenset[TopicPartition]) -> None:
        self._reading.stop(gone)
        await self._until_handled(gone)
        await self._call(self._on_revoked, self._going(gone))
        self._note_lost(gone)
        if self._commits:
            await self._commit_last()
        for partition in gone:
            self._handled.pop(partition, None)
            self._committed.pop(partition, None)
        self._unsaved = dict.fromkeys(self.unsaved())

    async def _until_handled(self, partitions: frozenset[TopicPartition]) -> None:
        """Wait until the handlers of these partitions have finished."""
        while any(
            not self._handled[partition].is_idle
            for partition in partitions
            if partition in self._handled
        ):
            self._progress.clear()
            if not await is_set_within(self._progress, IDLE_S) and self._reading.is_waiting:
                return

    async def _take(self, new: frozenset[TopicPartition], logs: Mapping[str, int]) -> None:
        deadline = self._cluster.now() + self._timeout
        group = self._config.group
        patience = self._cluster.now() + PENDING_S if self._in_transactions else deadline
        until = min(deadline, patience)
        self._forget_deleted()
        await self._look_up(sorted(new), logs, deadline)
        stored = await positions_of(self._cluster, group, new, until, stable=True)
        positions = {partition: at.offset for partition, at in stored.items() if at.offset >= 0}
        committed = dict(positions)
        later = {partition for partition, at in stored.items() if at.offset == FROM_BEGINNING}
        positions |= await self._starts_of(set(new) - set(positions) - later, self._start, deadline)
        positions |= await self._starts_of(later, Offset.EARLIEST, deadline)
        for partition, offset in positions.items():
            self._handled[partition] = Handled(offset)
            self._touched[partition] = None
            self._revoked.discard(partition)
        # Commit a start such as LATEST. Otherwise a restart would skip the messages since then.
        self._committed |= committed
        new_starts = {p: offset for p, offset in positions.items() if p not in committed}
        starts = {p: offset for p, offset in new_starts.items() if self._sought.get(p) != offset}
        if self._in_transactions and starts:  # at once, without a transaction
            deadline = self._cluster.now() + self._timeout
            try:
                async with self._alone(deadline):
                    await self._commit(starts, deadline)
                    self._committed.update(starts)
            except AegisError:
                for partition in new:  # they are not read yet, so that `_follow` tries them again
                    self._handled.pop(partition, None)
                raise
        self._moved()
        await self._call(self._on_assigned, new)
        here = [partition for partition in positions if self._is_still(partition)]
        self._reading.begin({partition: self._handled[partition].position for partition in here})

    def _forget_deleted(self) -> None:
        """Forget the partitions that were given up, and whose topic no longer exists."""
        for partition in self._logs.keys() - self._handled.keys():
            if self._cluster.metadata.is_deleted(partition.topic):
                del self._logs[partition]
                self._revoked.discard(partition)
                self._sought.pop(partition, None)

    async def _look_up(
        self, partitions: Iterable[TopicPartition], logs: Mapping[str, int], deadline: float
    ) -> None:
        """Find the logs of partitions. Raises `NotReady` if the metadata does not have them yet, or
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
            self._logs[partition] = info.partitions[partition.partition].log_id

    def _is_still(self, partition: TopicPartition) -> bool:
        """Whether the topic is still the one that was looked up. If it was deleted, the coordinator
        will change the assignment soon."""
        info = self._cluster.metadata.topics.get(partition.topic)
        now = () if info is None else info.partitions[partition.partition : partition.partition + 1]
        return [described.log_id for described in now] == [self._logs[partition]]

    async def _starts_of(
        self, partitions: set[TopicPartition], start: Offset, deadline: float
    ) -> dict[TopicPartition, int]:
        """The first offset to read in partitions without a position of the group."""
        starts = {}
        topics = sorted({partition.topic for partition in partitions})
        answers = await together(
            lambda topic: offsets_at(self._cluster, topic, deadline, time_ms=start.time_ms), topics
        )
        ends = dict(zip(topics, answers, strict=True))
        for partition in sorted(partitions):
            offsets = ends[partition.topic][partition.partition]
            # The messages of an open transaction are either all read or all skipped.
            starts[partition] = offset_in(offsets, start, offsets.last_stable_offset)
            if starts[partition] > offsets.high_watermark:
                self._sought[partition] = starts[partition]
        return starts

    # ---- in transactions

    def moved_since_commit(
        self, positions: Mapping[TopicPartition, int], *, unmoved: bool = False
    ) -> dict[TopicPartition, int]:
        """The positions that are not committed yet. unmoved: include the others. Revoked partitions
        are included if their messages are still being handled. Raises `MemberFenced`, `Misuse`."""
        if self._lost_in_hand:
            partition = min(self._lost_in_hand)
            raise MemberFenced(
                f"{partition} has moved to another member of the group. Abort the transaction.",
                partition=str(partition),
            )
        leaving = {
            partition: handled.end
            for partition, handled in self._in_use().items()
            if partition not in positions and not handled.is_idle
        }
        moved = {
            partition: offset
            for partition, offset in (leaving | dict(positions)).items()
            if partition in self._handled and (unmoved or self._committed.get(partition) != offset)
        }
        self._in_hand = {partition: self._handled[partition] for partition in moved}
        for partition, handled in self._in_hand.items():
            if handled.has_gap:
                raise Misuse(
                    f"A message of {partition} was given back with nack(). Give back later ones"
                    " too, or abort the transaction."
                )
        return moved

    async def commit_within(
        self, producer: Sequence[int], positions: Mapping[TopicPartition, int], deadline: float
    ) -> None:
        """Add positions to a transaction. producer: its producer id and epoch. Raises the errors of
        `commit`, and `ProducerFenced`."""
        async with self._alone(deadline):
            beyond = await self._beyond_the_end(positions, deadline)
            if beyond:
                raise _out_of_range(*beyond.popitem())
            held = {partition: self._in_hand.get(partition) for partition in positions}
            await self._commit(positions, deadline, producer, held)

    def committed_within(self, positions: Mapping[TopicPartition, int]) -> None:
        """Note that the transaction with these positions is committed."""
        for partition, offset in positions.items():
            if partition in self._handled:
                self._committed[partition] = offset
                self._handled[partition].all_before(offset)
                self._touched[partition] = None
        self._moved()  # markers may have been read since the positions were added

    async def go_back(self, deadline: float) -> dict[TopicPartition, int]:
        """Return to the group's committed positions, after a transaction that may not be committed.
        Waits until no open transaction can change them. Raises `RequestTimeout`, ….
        """
        group, partitions = self._config.group, self.partitions
        stored = await positions_of(self._cluster, group, partitions, deadline, stable=True)
        kept = sorted(self.partitions & partitions)  # so that a simulation repeats its fetches
        back = {p: stored[p].offset for p in kept if stored[p].offset >= 0}
        for partition, offset in back.items():
            self._handled[partition] = Handled(offset)
            self._committed[partition] = offset
        self._lost_in_hand.clear()
        self._progress.set()
        return back

    def _note_lost(self, partitions: Iterable[TopicPartition]) -> None:
        if self._in_transactions:
            self._lost_in_hand |= {
                p for p in partitions if p in self._handled and not self._handled[p].is_idle
            }

    # ---- committing

    async def _commit_last(self) -> None:
        """Commit before partitions are given up. The next member gets uncommitted messages
        again."""
        try:
            await self.commit(self._cluster.now() + self._timeout, asked=False)
        except AegisError as error:
            self._warn_of_repeats(f"The last commit has failed: {error}")

    def _warn_of_repeats(self, why: str) -> None:
        """Log which handled messages will be delivered again."""
        again = [
            f"offsets {self._committed.get(partition, handled.start)} to {handled.position - 1} of"
            f" {partition}"
            for partition, handled in sorted(self._handled.items())
            if handled.position > self._committed.get(partition, handled.start)
        ]
        if again and self._commits:
            group = self._config.group
            log.warning(
                "Group %s: %s Handled messages are delivered again: %s.",
                group,
                why,
                ", ".join(again),
            )

    def _moved(self) -> None:
        self._dirty.set()
        self._progress.set()

    async def _commit_now_and_then(self) -> None:
        while True:
            await self._dirty.wait()
            await asyncio.sleep(COMMIT_EVERY_S)
            self._dirty.clear()
            try:
                await self.commit(self._cluster.now() + self._timeout, asked=False)
            except AegisError:  # also for one revoked partition: the others are not committed yet
                self._dirty.set()

    async def _commit(
        self,
        positions: Mapping[TopicPartition, int],
        deadline: float,
        producer: Sequence[int] = (),
        held: Mapping[TopicPartition, Handled | None] | None = None,
    ) -> None:
        """Commit positions. held: the progress objects from which they are; None: the present ones.

        While a commit waits, this member may lose a partition and get it back. Another member may
        have handled its messages meanwhile, so the old position would move the group back.
        """
        self._commit_number += 1
        if held is None:
            held = {partition: self._handled.get(partition) for partition in positions}
        while True:
            for partition, handled in held.items():
                if self._handled.get(partition) is not handled or partition not in self._logs:
                    raise MemberFenced(
                        f"{partition} was revoked. Uncommitted messages are delivered again.",
                        partition=str(partition),
                    )
            news = self._news
            if news is None:
                raise MemberFenced(f"This member is not in group {self._config.group} any more.")
            try:
                await commit_positions(
                    self._cluster,
                    self._config.group,
                    positions,
                    self._logs,
                    deadline,
                    member=self._config.name,
                    session=news.session,
                    epoch=news.epoch,
                    number=self._commit_number,
                    producer=producer,
                )
            except (MemberFenced, OutcomeUnknown) as error:
                refusal = error.__cause__ if isinstance(error, OutcomeUnknown) else error
                if not isinstance(refusal, MemberFenced) or "partition" in refusal.details:
                    raise  # this is still a member, but it has lost the partition
                if not refusal.details.get("stale"):
                    self._lost(news.session)
                    raise
                if self._cluster.now() >= deadline:
                    raise
                await self._newer_than(news, deadline)
            else:
                return

    async def _newer_than(self, news: Assigned, deadline: float) -> None:
        """Wait for a newer assignment from the coordinator."""
        while self._news is news and (left_s := deadline - self._cluster.now()) > 0:
            self._assigned.clear()
            await is_set_within(self._assigned, left_s)


def _broken(error: BaseException) -> AegisError:
    return caused_by(error, Misuse(f"The membership has ended because of an error: {error!r}."))


def _holds(info: TopicInfo, partition: TopicPartition, logs: Mapping[str, int]) -> bool:
    """Whether the topic has this partition, and is the one that the coordinator has assigned."""
    first = info.identity
    return partition.partition < len(info.partitions) and logs.get(info.name, first) == first


def _out_of_range(partition: TopicPartition, offset_and_end: tuple[int, int]) -> OffsetOutOfRange:
    offset, end = offset_and_end
    return OffsetOutOfRange(
        f"{partition} ends at offset {end}, so the group's position cannot be {offset}. Nothing was"
        " committed.",
        have=offset,
        high_watermark=end,
    )
