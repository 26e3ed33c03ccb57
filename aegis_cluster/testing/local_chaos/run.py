"""Runs a schedule of faults on a local cluster, and reports what happens.

A fault begins only when the cluster has recovered from the one before. So a single fault leaves
every partition with three or more replicas its majority.

`ScratchWorkload` writes and reads a temporary topic meanwhile.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.admin.readiness import not_ready
from aegis_cluster.client.admin.status import SHARD_TIMEOUT_S, take_status_snapshot
from aegis_cluster.errors import AegisError, NotReady, Unavailable
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.testing.local_chaos.workload import (
    ScratchWorkload,
    now_us,
    remove_scratch_topics,
)

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.local_chaos.injector import FaultInjector
    from aegis_cluster.testing.local_chaos.schedule import PlannedFault
    from aegis_cluster.testing.local_chaos.workload import RecordCounts

FAULT_TOLERANT_REPLICAS: Final = 3
OBSERVE_EVERY_S: Final = 0.2
METADATA: Final = "the metadata"
SCRATCH: Final = "scratch"


class TimelineEntry(NamedTuple):
    """One line of the timeline.

    seconds: the time since the start.
    event: a kind of fault, or `start`, `resume`, `leader`, `recovered`.
    details: the same as `text`, for programs.
    """

    seconds: float
    event: str
    text: str
    details: dict[str, Any]


@dataclass
class ChaosReport:
    """The result of a run.

    records: None if the topic could not be read at the end.
    """

    topic: str
    timeline: list[TimelineEntry] = field(default_factory=list)
    faults: int = 0
    longest_write_pause: float = 0.0
    longest_read_pause: float = 0.0
    records: RecordCounts | None = None
    problems: list[str] = field(default_factory=list)


class ChaosRun:
    """One run.

    nodes: the names of the nodes that the injector controls.
    seconds: the time after which no further fault begins.
    timeout: the time that the cluster gets to recover from each fault.
    show: gets each line of the timeline at once.
    warn: gets a sentence for the user.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        injector: FaultInjector,
        nodes: Sequence[str],
        *,
        seconds: float,
        timeout: float,
        show: Callable[[TimelineEntry], None],
        warn: Callable[[str], None],
    ) -> None:
        self._engine = engine
        self._injector = injector
        self._nodes = nodes
        self._seconds = seconds
        self._timeout = timeout
        self._show = show
        self._warn = warn
        self._workload = ScratchWorkload(engine, max(3, len(nodes)), seconds)
        self._report = ChaosReport(self._workload.name, problems=self._workload.problems)
        self._leaders: dict[str, str] = {}
        """The last known leader of each partition, beginning with those of the application."""
        self._user_partitions: list[str] = []
        self._started: float | None = None

    async def run(self, faults: Iterator[PlannedFault], stop: asyncio.Event) -> ChaosReport:
        """Cause faults until the time is over, a problem shows, or `stop` is set. Then check the
        records. Raises `NotReady` if the cluster is not healthy at the start."""
        await remove_scratch_topics(self._engine)
        self._warn_of_few_replicas()
        try:
            async with self._workload.running():
                reasons = await self._wait_until_healthy(stop)
                if reasons and not stop.is_set():
                    raise NotReady(f"No fault was caused, because {'; '.join(reasons)}.")
                try:
                    await self._cause_faults(faults, stop)
                except AegisError as error:
                    self._report.problems.append(str(error))
                await self._check_records()
        finally:
            if self._started is None or not self._report.problems:  # else it is the evidence
                with suppress(AegisError):
                    await remove_scratch_topics(self._engine)
        return self._report

    def _warn_of_few_replicas(self) -> None:
        topics = self._engine.cluster.metadata.topics
        fragile = [
            name
            for name, info in sorted(topics.items())
            if info.role.is_listed and info.replication_factor < FAULT_TOLERANT_REPLICAS
        ]
        if fragile and len(self._nodes) >= FAULT_TOLERANT_REPLICAS:
            self._warn(
                f"With fewer than three replicas, {join_names(fragile)} will be unavailable during"
                " some faults. `aegis topic alter NAME --replication-factor 3` adds replicas."
            )

    async def _cause_faults(self, faults: Iterator[PlannedFault], stop: asyncio.Event) -> None:
        self._started = time.monotonic()
        end = self._started + self._seconds
        for fault in faults:
            due = min(time.monotonic() + fault.interval_s, end)
            while time.monotonic() < due and not stop.is_set():
                await self._observe()
            is_over = due == end and self._report.faults > 0
            if is_over or stop.is_set() or self._report.problems:
                return
            reasons = await self._wait_until_healthy(stop)
            if stop.is_set():
                return
            if reasons:
                raise Unavailable(f"without a fault, {'; '.join(reasons)}")
            await self._inject(fault)
            await self._recover()

    async def _inject(self, fault: PlannedFault) -> None:
        preferred = self._user_partitions or self._leaders
        leaders = {name: self._leaders[name] for name in preferred if name in self._leaders}
        nodes = fault.targets(self._nodes, leaders)
        led = [name for name, leader in self._leaders.items() if leader in nodes]
        role = f", leader of {join_names(led, 4)}" if led and len(nodes) == 1 else ""
        self._workload.take_pauses()
        self._report.faults += 1
        self._add(fault.kind, join_names(nodes) + role, nodes=nodes, partitions=led)
        async with background_tasks(self._injector.inject(fault.kind, nodes, fault.seconds)) as (
            task,
        ):
            while not task.done():
                await self._observe(down=nodes)
            task.result()
        self._add("resume" if fault.kind == "pause" else "start", join_names(nodes), nodes=nodes)

    async def _recover(self) -> None:
        if reasons := await self._wait_until_healthy():
            raise Unavailable(f"{self._timeout:g} s after the fault, {'; '.join(reasons)}")
        write_s, read_s = (round(seconds, 3) for seconds in self._workload.take_pauses())
        report = self._report
        report.longest_write_pause = max(report.longest_write_pause, write_s)
        report.longest_read_pause = max(report.longest_read_pause, read_s)
        text = f"writes paused for up to {write_s:.2f} s, deliveries for {read_s:.2f} s"
        self._add("recovered", text, write_pause=write_s, read_pause=read_s)

    async def _check_records(self) -> None:
        try:
            self._report.records = await self._workload.check(self._timeout)
        except AegisError as error:
            self._report.problems.append(f"the records could not be checked: {error}")

    async def _wait_until_healthy(self, stop: asyncio.Event | None = None) -> list[str]:
        """Wait until all replicas are in sync, and a new record has passed through each partition.
        Returns what is still missing at the timeout, or at `stop`."""
        since_us = now_us()
        deadline = time.monotonic() + self._timeout
        while True:
            reasons = await self._observe()
            stalled = self._workload.stalled_partitions(since_us)
            if stalled and not self._report.problems:  # a failed client passes no records
                partitions = join_names(f"{SCRATCH}/{number}" for number in stalled)
                reasons.append(f"no new record has passed through {partitions}")
            if not reasons or time.monotonic() > deadline or (stop and stop.is_set()):
                return reasons

    async def _observe(self, down: Collection[str] = ()) -> list[str]:
        """Wait a moment, and report new leaders. Returns the reasons against another fault.

        down: nodes that would not answer.
        """
        await asyncio.sleep(OBSERVE_EVERY_S)
        cluster = self._engine.cluster
        if not down:
            try:
                await cluster.refresh(None, cluster.deadline(SHARD_TIMEOUT_S))
            except AegisError as error:
                return [str(error)]
        status = await take_status_snapshot(
            cluster, cluster.deadline(SHARD_TIMEOUT_S), is_down=lambda node, _: node.name in down
        )
        users = {
            f"{topic}/{number}": row
            for topic, rows in status.topics.items()
            if status.infos[topic].role.is_listed and topic != self._workload.name
            for number, row in enumerate(rows)
        }
        scratch = enumerate(status.topics.get(self._workload.name, ()))
        rows = users | {f"{SCRATCH}/{n}": row for n, row in scratch} | {METADATA: status.metadata}
        self._user_partitions = list(users)
        self._note_leaders(
            {name: status.name_of(row.leader) if row.leader else None for name, row in rows.items()}
        )
        return not_ready(status)

    def _note_leaders(self, leaders: dict[str, str | None]) -> None:
        before = self._leaders
        self._leaders = {}
        moved = defaultdict(list)
        for partition, leader in leaders.items():
            if leader := leader or before.get(partition):
                self._leaders[partition] = leader
                if leader != before.get(partition, leader):
                    moved[leader].append(partition)
        for node, partitions in sorted(moved.items()):
            text = f"{node} now leads {join_names(partitions, 4)}"
            self._add("leader", text, nodes=[node], partitions=partitions)

    def _add(self, event: str, text: str, **details: Any) -> None:
        if self._started is not None:
            entry = TimelineEntry(round(time.monotonic() - self._started, 2), event, text, details)
            self._report.timeline.append(entry)
            self._show(entry)
