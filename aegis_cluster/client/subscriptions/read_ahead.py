"""Reading ahead for a persistent subscription: a consumer reports which messages partitions have.

The coordinator never reads messages. For each partition, it chooses one consumer that reports the
offsets of its messages, and a hash of each key if keys matter. A report has its first offset, and
is only accepted if the last report ended there. So repeated reports, and those of a second
consumer, do no harm.

This consumer also sees when retention moves the start of a log, and then asks what was lost.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions.calls import pack_digests, pack_keys
from aegis_cluster.client.subscriptions.task_runs import TaskTableBinder, headers_in
from aegis_cluster.errors import AegisError, OffsetOutOfRange
from aegis_cluster.ids import TopicPartition
from aegis_cluster.limits import SUBSCRIPTION_REPORT_OFFSETS_MAX, TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.subscription_admin import DescribeSubscription
from aegis_cluster.wire.messages.subscriptions import ReportMessages

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.calls import ConsumerKey, SubscriptionCalls
    from aegis_cluster.client.subscriptions.notices import ConsumerWarnings
    from aegis_cluster.client.subscriptions.record_reader import RecordReader
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import RecordColumns
    from aegis_cluster.wire.task_header import TaskHeader

COORDINATOR_TIMEOUT_S: Final = 60.0
"""Reading ahead starts over if the coordinator does not answer for this time."""
REPORT_RETRY_S: Final = 0.05
"""Pause before a report is sent again."""
BOUNDARY_S: Final = 0.2
"""Pause before a partition at the boundary of a grown topic is tried again."""
BOUNDARY_REPORTS_PER_S: Final = 100
FETCH_S: Final = 1.0
IDLE_FETCHES: Final = Backoff(FETCH_S, 20.0, jitter=0)
"""The wait of a fetch grows while no message comes."""
LOOK_BACK_S: Final = 1.0
"""The shortest time between two requests about lost messages."""


class AheadReader:
    """Reads partitions ahead and reports their messages to the coordinator.

    key: identifies the consumer in reports.
    keyed: whether reports need keys; the replies of the coordinator update this.
    """

    def __init__(
        self,
        calls: SubscriptionCalls,
        reader: RecordReader,
        key: ConsumerKey,
        notices: ConsumerWarnings,
        *,
        keyed: bool,
    ) -> None:
        self.partitions: tuple[int, ...] = ()
        """The partitions that the coordinator has assigned to this consumer."""
        self.may_idle = False
        """Whether its fetches may wait longer while no message comes."""
        self._calls = calls
        self._reader = reader
        self._key = key
        self._keyed = keyed
        self._needs_digests = False
        self._has_tasks = False
        """Whether the queue keeps the states of the topic's tasks."""
        self._binding = TaskTableBinder(calls)  # makes this queue the one that keeps task states
        self._notices = notices
        self._loop = asyncio.get_running_loop()
        self._fetcher: Fetcher
        self._wake: Callable[[], None] = lambda: None
        self._logs: dict[int, LogId] = {}
        self._reported: dict[int, int] = {}
        """The offset after the last reported one, for each partition."""
        self._has_changed = asyncio.Event()
        """Set while the partitions that are read may not be the right ones."""
        self._restarts = False
        self._again_at: dict[int, float] = {}
        """Partitions that stop at a boundary, with the time of the next try."""
        self._starts: dict[int, int] = {}
        """The first offset of each partition, up to which the losses are known."""
        self._loss_check_at = 0.0
        self._empty_reads = 0
        self._is_loss_check_due = False
        """Whether the last call of `_report_lost_messages` came too early."""

    def assign(self, partitions: tuple[int, ...], *, restart: bool) -> None:
        """Read these partitions.

        restart: the coordinator has forgotten all reports.
        """
        if restart or (partitions is not self.partitions and partitions != self.partitions):
            self.partitions = partitions
            self._restarts |= restart
            self._has_changed.set()
            self._wake()

    async def run(self) -> None:
        """Read and report until cancelled. After an error, a new call starts over."""
        info = await self._calls.cluster.topic(self._calls.topic, self._deadline())
        self._fetcher = Fetcher(self._calls.cluster, required=[self._calls.topic])
        self._wake = self._fetcher.on_log_start = self._fetcher.wake
        self._reported.clear()
        self._has_changed.set()
        try:
            while True:
                now = self._loop.time()
                if self._has_changed.is_set() or any(at <= now for at in self._again_at.values()):
                    self._has_changed.clear()
                    info = await self._follow(info, now)
                if self._reported:
                    await self._read_some()
                    await self._report_lost_messages()
                else:
                    again_at = min(self._again_at.values(), default=None)
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(again_at):
                            await self._has_changed.wait()
        finally:
            await self._fetcher.close()

    async def _follow(self, info: TopicInfo, now: float) -> TopicInfo:
        """Read the assigned partitions, and no others. Returns the topic as it is known then."""
        kept = set() if self._restarts else set(self.partitions)
        self._restarts = False
        self._give_up(set(self._reported) - kept)
        self._again_at = {number: at for number, at in self._again_at.items() if at > now}
        missing = sorted({*self.partitions} - {*self._reported, *self._again_at})
        if missing and missing[-1] >= len(info.partitions):
            await self._calls.cluster.refresh([self._calls.topic], self._deadline())
            info = self._calls.cluster.metadata.topic(self._calls.topic)
        for partition in missing:
            if partition >= len(info.partitions):  # it is new, and not in the metadata yet
                self._again_at[partition] = self._loop.time() + REPORT_RETRY_S
                continue
            self._logs[partition] = info.partitions[partition].log_id
            next_offset, _ = await self._report(partition, 0, 0, [], b"")
            if partition in self._again_at:  # it is at a boundary
                continue
            self._fetcher.add(info, {partition: next_offset})
            self._reported[partition] = next_offset
        if missing and self._has_tasks:
            await self._report_ends([number for number in missing if number in self._reported])
            await self._binding.declare_handler()
        return info

    async def _report_ends(self, partitions: Sequence[int]) -> None:
        """Say how far the coordinator has to know the backlog, so that priorities count from the
        first delivery on."""
        with suppress(AegisError):  # it waits only for some seconds
            cluster = self._calls.cluster
            deadline = self._loop.time() + FETCH_S
            ends = await list_offsets(cluster, self._calls.topic, deadline)
            for number in partitions:
                await self._report(number, 0, 0, [], b"", log_end=ends[number].last_stable_offset)

    def _give_up(self, partitions: set[int]) -> None:
        for partition in partitions:
            self._fetcher.remove_partitions([TopicPartition(self._calls.topic, partition)])
            del self._reported[partition]

    async def _read_some(self) -> None:
        """Report the next messages of any partition."""
        deadline = min(self._again_at.values(), default=self._loop.time() + self._fetcher.wait_s)
        if self._is_loss_check_due:
            deadline = min(deadline, self._loss_check_at)
        try:
            fetched = await self._fetcher.next_batches(deadline)
        except OffsetOutOfRange as error:
            await self._handle_loss(error)
            return
        self._empty_reads = self._empty_reads + 1 if fetched is None and self.may_idle else 0
        self._fetcher.wait_s = IDLE_FETCHES.pause_s(self._empty_reads)
        if fetched is None or fetched[0].partition not in self._reported:
            return
        partition, batches = fetched
        self._reader.remember(self._logs[partition.partition], batches)
        end = self._fetcher.position(partition)
        reported_to = await self._report_batches(partition.partition, end, batches)
        self._reported[partition.partition] = reported_to
        if partition.partition in self._again_at:
            self._give_up({partition.partition})
        elif reported_to != end:
            self._fetcher.seek(partition, reported_to)

    async def _handle_loss(self, error: OffsetOutOfRange) -> None:
        """Skip messages that a command has removed."""
        partition = self._fetcher.failed_partition
        log_start = error.details.get("log_start")
        if partition is None or not isinstance(log_start, int):
            raise error
        number = partition.partition
        first = self._reported[partition.partition]
        if log_start <= first:
            raise error  # it is beyond the end
        what = f"messages at offsets {first} to {log_start - 1}"
        self._notices.lost(number, what)
        reported_to, has_capacity = await self._report(number, first, log_start, [], b"", lost=True)
        if not has_capacity:
            await asyncio.sleep(REPORT_RETRY_S)
        self._reported[number] = reported_to
        self._fetcher.seek(partition, reported_to)

    async def _report_lost_messages(self) -> None:
        """Report lost messages that are delayed or parked, which nobody would read for long.

        A parked message has used up its attempts, and waits for an operator.
        """
        now = self._loop.time()
        self._is_loss_check_due = now < self._loss_check_at
        if self._is_loss_check_due:
            return
        self._loss_check_at = now + LOOK_BACK_S
        self._calls.cluster.refresh_in_background(now)  # `overdue` needs the present retention
        starts = {read.partition: at for read, at in self._fetcher.take_log_starts().items()}
        if moved := {
            number: at for number, at in starts.items() if at != self._starts.get(number, 0)
        }:
            request = DescribeSubscription(*self._calls.key, tuple(sorted(moved.items())))
            progress = (await self._calls.ask(request, self._deadline())).progress
            for part in progress:
                if part.lost_open:
                    start = moved[part.partition]
                    what = f"{part.lost_open:,} delivered messages"
                    self._notices.lost(part.partition, what)
                    await self._report(part.partition, start, start, [], b"", lost=True)
            if parked := sum(part.lost_parked for part in progress):
                self._notices.lost_parked(parked)
            self._starts |= moved

    async def _report_batches(
        self, partition: int, end: int, batches: Sequence[RecordColumns]
    ) -> int:
        """Report the messages of these batches in parts. Returns the offset up to which the
        coordinator has reports."""
        first = self._reported[partition]
        offsets = [offset for batch in batches for offset in batch.offsets]
        keys = [key for batch in batches for key in batch.keys]
        tasks = headers_in(batches)
        if tasks and not self._has_tasks:
            await self._binding.bind(self._deadline(), has_seen_tasks=True)
        # A task with a delay or a chosen ID has a name, which makes the report larger.
        has_names = any(task and task.terms.name for task in set(tasks))
        at_once = TASKS_AT_ONCE_MAX // 2 if has_names else SUBSCRIPTION_REPORT_OFFSETS_MAX
        start = 0
        while True:
            part = offsets[start : start + at_once]
            is_last = start + len(part) >= len(offsets)
            stop = end if is_last else part[-1] + 1
            packed = pack_keys(keys[start : start + len(part)]) if self._keyed else None
            digests = pack_digests(keys[start : start + len(part)]) if self._needs_digests else b""
            of_part = list(zip(part, tasks[start : start + len(part)], strict=False))
            reported_to, has_capacity = await self._report(
                partition, first, stop, _runs(part), packed, tasks=of_part, digests=digests
            )
            if partition in self._again_at:
                return reported_to
            if reported_to != stop and (has_capacity or reported_to != first):
                return (
                    reported_to  # another consumer has reported, or the coordinator now needs keys
                )
            if reported_to != stop:
                await asyncio.sleep(REPORT_RETRY_S)
                await self._report_lost_messages()
                if not self._has_tasks:
                    with suppress(AegisError):  # plain messages must not depend on another log
                        until = self._loop.time() + FETCH_S
                        await self._binding.bind(until, has_seen_tasks=False)
                continue
            if is_last:
                return reported_to
            start += len(part)
            first = reported_to

    async def _report(
        self,
        partition: int,
        first: int,
        end: int,
        runs: list[tuple[int, int]],
        keys: bytes | None,
        *,
        lost: bool = False,
        tasks: Sequence[tuple[int, TaskHeader | None]] = (),
        log_end: int | None = None,
        digests: bytes = b"",
    ) -> tuple[int, bool]:
        """Send one report. Returns the offset at which the next one has to start, and whether the
        coordinator accepts more.

        tasks: the offset and header of each message, if any has one.
        """
        options = [0 if task is None else task.options for _, task in tasks]
        report = ReportMessages(
            *self._key,
            self._logs[partition],
            first,
            end,
            runs,
            keys if self._keyed else None,
            lost,
            struct.pack(f"<{len(options)}I", *options),
            tuple([(at, task.terms.name) for at, task in tasks if task and task.terms.name]),
            log_end,
            digests=digests,
            fence=self._fetcher.fences.get(self._logs[partition], 0),
        )
        reply = await self._calls.ask(report, self._deadline())
        self._keyed = reply.keyed
        self._needs_digests = reply.needs_digests
        self._has_tasks = reply.has_tasks
        if reply.is_at_boundary and not lost and log_end is None:
            pause_s = max(BOUNDARY_S, len(self._again_at) / BOUNDARY_REPORTS_PER_S)
            self._again_at[partition] = self._loop.time() + pause_s
        return reply.next_offset, reply.has_capacity

    def _deadline(self) -> float:
        return self._loop.time() + COORDINATOR_TIMEOUT_S


def _runs(offsets: Sequence[int]) -> list[tuple[int, int]]:
    """Convert rising offsets to ranges [first, end)."""
    if offsets and offsets[-1] - offsets[0] == len(offsets) - 1:
        return [(offsets[0], offsets[-1] + 1)]
    runs: list[tuple[int, int]] = []
    for offset in offsets:
        if runs and runs[-1][1] == offset:
            runs[-1] = runs[-1][0], offset + 1
        else:
            runs.append((offset, offset + 1))
    return runs
