"""Writes what a worker has committed for its `TableSink`s, in one transaction for each database.

After a reset, the first transaction replaces all rows of a live table. So that no reader misses
those of other workers, it waits for the rebuilds of their tasks, and brings their rows along.

The table of a view that rejects a row keeps its earlier rows, and is tried again by itself. Later
results replace the waiting ones meanwhile, so a correction at the source ends the wait.

A sink's changes wait in the task's state as numbered pages.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.databases import positions
from aegis_cluster.errors import ProcessingFailed, SourceUnavailable
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.sinks.outage import Outage
from aegis_cluster.stream.sinks.write_table_step import NeedsAllTasks

if TYPE_CHECKING:
    from aegis_cluster.databases.address import Address
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.notices import WorkerWarnings
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.sinks.rejections import OnRejected, Rejection
    from aegis_cluster.stream.sinks.table_writer import Confirm, TableWriter
    from aegis_cluster.stream.sinks.write_table_step import WriteTableStep

LOG = logging.getLogger(__name__)
GATHER_EVERY_S: Final = 1.0
COUNTED_ROWS_PER_S: Final = 20_000
"""The table of a larger view is counted less often than its position is looked at."""
PAUSE_PER_ATTEMPT: Final = 10
"""A table that rejects a row waits for this many times as long as the last attempt took."""


class Databases:
    """The connections to an application's databases.

    histories: for each sink, the version of the deployment in which it began to write.
    on_rejected: gets the rows that a database has rejected, before the commit.
    """

    def __init__(
        self, application_id: str, histories: Mapping[str, int], on_rejected: OnRejected
    ) -> None:
        self._on_rejected = on_rejected
        self._application = application_id
        self._histories = histories
        self._writers: dict[Address, TableWriter] = {}
        # The last written pages, kept to write them again if a database loses commits.
        self._recent: positions.RecentWrites[bytes] = positions.RecentWrites()

    @staticmethod
    def unwritten(tasks: Iterable[Task]) -> list[WriteTableStep]:
        steps = (step for task in tasks for step in task.table_sinks)
        # The database has the pages before `written`, and the task those before `end`.
        return [step for step in steps if step.written < step.end and not step.is_rejected]

    async def write(self, steps: list[WriteTableStep], confirm: Confirm) -> bool:
        """Write the committed rows. Returns whether a database had lost commits. Raises the errors
        of `TableWriter.write`."""
        from aegis_cluster.stream.sinks.table_writer import TableWriter  # it imports all of CDC

        has_lost = False
        for address in dict.fromkeys(step.sink.address for step in steps):
            if address not in self._writers:
                self._writers[address] = TableWriter(
                    address, self._application, self._histories, self._recent, self._on_rejected
                )
            some = [step for step in steps if step.sink.address == address]
            has_lost |= await self._writers[address].write(some, confirm)
        return has_lost

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()


def _writing(task: Task) -> list[WriteTableStep]:
    """Leave out the sinks of tables that are being rebuilt. One that begins again empties its
    table, which has to be in the transaction that brings the new rows."""
    if not task.rebuild.progress.is_active or not task.table_sinks:
        return task.table_sinks
    held = task.context.topology.behind_tables
    return [step for step in task.table_sinks if step.node.number not in held]


class TableSinks:
    """The table sinks of one worker. It processes nothing while their databases are behind."""

    def __init__(self, tasks: ActiveTasks, notices: WorkerWarnings) -> None:
        self._tasks = tasks
        self._notices = notices
        self._warning = RepeatedWarning(LOG)
        self._now = tasks.engine.cluster.now
        self._databases = Databases(
            tasks.application_id, tasks.layout.deployment.histories, self._skip
        )
        self.outage: Outage | None = None
        self._retry_at = self._look_at = 0.0
        self._to_check: set[WriteTableStep] = set()
        """The steps whose position is to be compared, even if they have nothing to write."""
        self._gather_at: dict[str, float] = {}
        """For the sinks that wait for other workers, the time of the next attempt."""
        self._count_at: WeakKeyDictionary[WriteTableStep, float] = WeakKeyDictionary()
        self._pauses: WeakKeyDictionary[WriteTableStep, tuple[float, float]] = WeakKeyDictionary()
        """When each table that rejects a row is tried again: with new changes, and without."""
        self.close = self._databases.close

    async def write(self, *, is_last: bool = False) -> bool:
        """Write the committed changes. Returns False while a database is unavailable."""
        tasks = self._tasks
        self._gather_at = {
            name: at for name, at in self._gather_at.items() if at > self._now() and not is_last
        }
        every = [step for task in tasks.values() for step in _writing(task)]
        # A failover may lose the rows of a task that writes no more.
        if is_last or self._now() >= self._look_at:
            self._look_at = self._now() + positions.LOSS_CHECK_INTERVAL_S
            self._to_check = {
                s
                for s in every
                if s in self._to_check or s.sink.address.is_postgres or s.view or is_last
            }
        steps = [step for step in every if step.written < step.end or step in self._to_check]
        # While a task has uncommitted changes, so may its pages.
        steps = [step for step in steps if step.context.source not in tasks.commit_cycle.changed]
        steps = [step for step in steps if not self._is_paused(step)]
        if not (steps := [step for step in steps if step.node.name not in self._gather_at]):
            return True
        if self._now() < self._retry_at and not is_last:
            return False
        try:
            if await self._write_apart(steps):
                self._to_check = {*every}
        except SourceUnavailable as error:
            self.outage = self.outage or Outage(tasks.application_id)
            self._retry_at = self._now() + self.outage.pause_s(error)
            if is_last and self._databases.unwritten(tasks.values()):
                LOG.warning("%s leaves its last rows to its next worker.", tasks.application_id)
            return False
        self.outage = None
        self._to_check.difference_update(steps)
        return True

    def _is_paused(self, step: WriteTableStep) -> bool:
        if step.view is None or not step.is_rejected:
            return False
        with_news, without = self._pauses[step]
        return self._now() < (with_news if step.node.name in step.view.sinks_to_retry else without)

    async def _write_apart(self, steps: list[WriteTableStep]) -> bool:
        """As `_write`, but each table that has rejected a row gets a transaction of its own."""
        for step in steps:
            step.rows_to_count = None
            if step.view and step.can_rewrite and self._now() >= self._count_at.get(step, 0):
                step.rows_to_count = rows = step.view.row_count()
                self._count_at[step] = self._now() + max(1, rows / COUNTED_ROWS_PER_S)
        rejected = [step for step in steps if step.is_rejected]
        try:
            has_lost = await self._write_accepted(
                [other for other in steps if other not in rejected]
            )
            for step in rejected:
                step.drop_replaced_changes()
                has_lost |= await self._write_accepted([step])
        finally:
            for source in {step.context.source for step in steps if step.context.state.changes}:
                self._tasks.commit_cycle.add(self._tasks[source])
        return has_lost

    async def _write_accepted(self, steps: list[WriteTableStep]) -> bool:
        """Write all tables but those of views that reject a row."""
        has_lost = False
        while steps:
            begun = self._now()
            try:
                has_lost = await self._write(steps)
                break
            except ProcessingFailed as error:
                failed = next(
                    (other for other in steps if other.node.name == error.details["step"]), None
                )
                if failed is None or failed.view is None or "skip" not in error.details:
                    raise
                if not failed.drop_replaced_changes():
                    self._hold(failed, str(error), self._now() - begun)
                    steps = [step for step in steps if step is not failed]
        for step in steps:
            if step.view is not None and step.view.rejections.pop(step.node.name, ""):
                step.view.sinks_to_retry.discard(step.node.name)
                LOG.info("Table %s follows its view again.", step.sink.table)
        return has_lost

    def _hold(self, step: WriteTableStep, error: str, took_s: float) -> None:
        assert step.view is not None
        if not step.is_rejected:
            LOG.warning("%s Until then the table keeps its last rows.", error)
        step.view.rejections[step.node.name] = error
        step.view.sinks_to_retry.discard(step.node.name)
        retry_at = self._now() + PAUSE_PER_ATTEMPT * took_s
        self._pauses[step] = retry_at, retry_at + positions.LOSS_CHECK_INTERVAL_S

    async def _write(self, steps: list[WriteTableStep]) -> bool:
        """As `Databases.write`, but leave out a sink that has to wait for other workers."""
        for step in steps:
            is_live = step.node.number in step.context.topology.behind_tables
            step.may_empty = not (is_live and self._absent(step, steps))
        try:
            return await self._databases.write(steps, self._tasks.member.confirm)
        except NeedsAllTasks as signal:
            (first,) = signal.args
        node_steps = [other for other in steps if other.node is first.node]
        absent = self._absent(first, steps)
        if not (await self._tasks.have_rebuilt(absent) and await self._gather(node_steps, absent)):
            self._gather_at[first.node.name] = self._now() + GATHER_EVERY_S
        return await self._write([step for step in steps if step.node is not first.node])

    async def _skip(self, rejected: Sequence[Rejection]) -> None:
        """Count and report rows that a database has rejected."""
        tasks = self._tasks
        if tasks.settings.on_error == "dead_letter":
            topic = tasks.layout.dead_letter_topic
            letters = [
                rejection.dead_letter(tasks.layout.message_bytes[topic]) for rejection in rejected
            ]
            await tasks.engine.publish_many(topic, letters)
        self._notices.count_skipped(len(rejected))
        for rejection in rejected:
            context = rejection.change.step.context
            context.failures += 1
            context.last_error = rejection.error
            self._warning.warn(
                "skips", f"{tasks.application_id} skips {rejection}. {rejection.error}"
            )

    def _absent(self, step: WriteTableStep, steps: list[WriteTableStep]) -> list[TopicPartition]:
        """Return the tasks of a sink that none of these steps belongs to."""
        topic = step.context.source.topic
        here = [other for other in steps if other.node is step.node]
        every = (TopicPartition(topic, n) for n in range(self._tasks.layout.partitions[topic]))
        return sorted({*every} - {other.context.source for other in here})

    async def _gather(self, node_steps: list[WriteTableStep], absent: list[TopicPartition]) -> bool:
        """Write the rows of all tasks of one sink; only its own if another worker has begun
        meanwhile. Returns whether these are written."""

        async def confirm(source: TopicPartition) -> None:
            if source in absent:
                raise NeedsAllTasks
            await self._tasks.member.confirm(source)

        async with AsyncExitStack() as copies:
            others = []
            for source in absent:
                task = await copies.enter_async_context(self._tasks.copy_of(source))
                others += [step for step in task.table_sinks if step.node is node_steps[0].node]
            for steps in ([*node_steps, *others], node_steps):
                for step in steps:
                    step.shape = node_steps[0].shape
                    step.may_empty = steps is not node_steps
                with suppress(NeedsAllTasks):
                    await self._databases.write(steps, confirm)
                    return True
        return False
