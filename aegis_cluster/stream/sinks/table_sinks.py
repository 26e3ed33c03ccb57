"""Writes what a worker has committed for its `TableSink`s, in one transaction for each database."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from aegis_cluster.databases import positions
from aegis_cluster.errors import SourceUnavailable
from aegis_cluster.stream.sinks.outage import Outage
from aegis_cluster.stream.tables.specs import is_live

if TYPE_CHECKING:
    from aegis_cluster.databases.address import Address
    from aegis_cluster.stream.operators.write_table_step import WriteTableStep
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.task import Task
    from aegis_cluster.stream.sinks.table_writer import Confirm, TableWriter

LOG = logging.getLogger(__name__)


class Databases:
    """The connections to an application's databases. histories: see `Deployment`."""

    def __init__(self, application_id: str, histories: Mapping[str, int]) -> None:
        self._application, self._histories = application_id, histories
        self._writers: dict[Address, TableWriter] = {}
        self._recent: positions.Recent[bytes] = positions.Recent()

    @staticmethod
    def unwritten(tasks: Iterable[Task]) -> list[WriteTableStep]:
        return [step for task in tasks for step in task.table_sinks if step.written < step.end]

    async def write(self, steps: list[WriteTableStep], confirm: Confirm) -> bool:
        """Write the committed rows. Returns whether a database had lost commits. Raises the errors
        of `TableWriter.write`."""
        from aegis_cluster.stream.sinks.table_writer import TableWriter  # it imports all of CDC

        has_lost = False
        for place in dict.fromkeys(step.sink._place for step in steps):
            if place not in self._writers:
                self._writers[place] = TableWriter(
                    place, self._application, self._histories, self._recent
                )
            some = [step for step in steps if step.sink._place == place]
            has_lost |= await self._writers[place].write(some, confirm)
        return has_lost

    def close(self) -> None:
        for writer in self._writers.values():
            writer.close()


def _writing(task: Task) -> list[WriteTableStep]:
    """Leave out the sinks of tables that are being rebuilt. One that begins again empties its
    table, which has to be in the transaction that brings the new rows."""
    if not task.rebuild.progress.is_active or not task.table_sinks:
        return task.table_sinks
    topology = task.context.topology
    held = {node.number for node in topology.behind(n for n in topology.nodes if is_live(n.spec))}
    return [step for step in task.table_sinks if step.node.number not in held]


class TableSinks:
    """The table sinks of one worker. It processes nothing while their databases are behind."""

    def __init__(self, tasks: ActiveTasks) -> None:
        self._tasks, self._now = tasks, tasks.engine.cluster.now
        self._databases = Databases(tasks.application_id, tasks.layout.deployment.histories)
        self.outage: Outage | None = None
        self._retry_at = self._look_at = 0.0
        self._suspects: set[WriteTableStep] = set()
        """The steps whose position is to be compared, even if they have nothing to write."""
        self.close = self._databases.close

    async def write(self, *, is_last: bool = False) -> bool:
        """Write the committed changes. Returns False while a database is unavailable."""
        tasks = self._tasks
        every = [step for task in tasks.values() for step in _writing(task)]
        # A failover may lose the rows of a task that writes no more.
        if is_last or self._now() >= self._look_at:
            self._look_at = self._now() + positions.LOOK_S
            self._suspects = {
                s for s in every if s in self._suspects or s.sink._place.is_postgres or is_last
            }
        steps = [step for step in every if step.written < step.end or step in self._suspects]
        # While a task has uncommitted changes, so may its pages.
        if not (steps := [s for s in steps if s.context.source not in tasks.cycle.changed]):
            return True
        if self._now() < self._retry_at and not is_last:
            return False
        try:
            if await self._databases.write(steps, tasks.member.confirm):
                self._suspects = {*every}
        except SourceUnavailable as error:
            self.outage = self.outage or Outage(tasks.application_id)
            self._retry_at = self._now() + self.outage.pause_s(error)
            if is_last and self._databases.unwritten(tasks.values()):
                LOG.warning("%s leaves its last rows to its next worker.", tasks.application_id)
            return False
        self.outage = None
        self._suspects.difference_update(steps)
        return True
