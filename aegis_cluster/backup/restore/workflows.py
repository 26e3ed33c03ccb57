"""Restores the histories of a topic's living workflows, so that no finished step runs again."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.broker.subscriptions.tasks.table import in_pages
from aegis_cluster.limits import MIB
from aegis_cluster.wire.messages.tasks import history_key, in_chunks, is_position_key, key_at
from aegis_cluster.wire.messages.workflows import ENTRY, Address, RestoreWorkflow
from aegis_cluster.wire.task_records import Slot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from aegis_cluster.broker.delayed.timetable import Timetable
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.broker.subscriptions.workflows.table import Workflow
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.tasks import TaskRow

ALL_BYTES: Final = 2**40


class SavedWorkflow(NamedTuple):
    """outcome: its row, if it has ended."""

    workflow: Workflow
    history: list[TaskRow]
    outcome: list[TaskRow]


def read_workflows(table: TaskTable, timetable: Timetable) -> Iterator[SavedWorkflow]:
    def rows_of(key: str) -> list[TaskRow]:
        flushed = timetable.rows_of(table.ownership.log, [key], ALL_BYTES, 0)
        rows = sorted([*flushed, *table.rows.get(key, ())], key=attrgetter("version"))
        return sorted({row.slot: row for row in rows}.values(), key=attrgetter("slot"))

    for workflow in filter(None, map(table.workflows.get, table.workflows.encoded)):
        history = rows_of(history_key(workflow.key))[: workflow.entries]
        outcome = [row for row in rows_of(workflow.task_key) if row.slot == Slot.OUTCOME]
        yield SavedWorkflow(workflow, history, outcome)


class WorkflowRestore:
    """Brings saved workflows into a restored topic, whose queue is paused. It may be repeated."""

    def __init__(
        self, calls: TaskClient, source: TopicInfo, topic: TopicInfo, deadline: Callable[[], float]
    ) -> None:
        self._calls = calls
        self._source = source
        self._deadline = deadline
        pairs = zip(source.partitions, topic.partitions, strict=True)
        self._logs = {old.log_id: new.log_id for old, new in pairs}

    async def run(self, workflows: Sequence[SavedWorkflow]) -> int:
        """Return the number of histories."""
        # Children have to be known by their names before their parents adopt them.
        await map_concurrently(lambda saved: self._send(saved.workflow, saved.outcome), workflows)
        living = [saved for saved in workflows if saved.history and not saved.workflow.has_ended]
        await map_concurrently(self._send_history, living)
        return len(living)

    async def _send_history(self, saved: SavedWorkflow) -> None:
        for page in in_pages(list(map(self._readdressed, saved.history)), MIB):
            await self._send(saved.workflow, page)
        await self._send(saved.workflow, [], entries=len(saved.history))

    def _readdressed(self, row: TaskRow) -> TaskRow:
        entry = ENTRY.decode(row.data or b"")
        entry.children = tuple(
            Address(self._calls.topic, self._calls.log, child.key)
            if (child.topic, child.log) == (self._source.name, self._source.identity)
            else child
            for child in entry.children
        )
        return replace(row, data=msgspec.msgpack.encode(entry))

    async def _send(self, workflow: Workflow, rows: list[TaskRow], entries: int = 0) -> None:
        at = workflow.key
        if workflow.position is not None:
            at = key_at(self._logs[workflow.position[0]], workflow.position[1])
        fields = (at if is_position_key(workflow.key) else workflow.key, at, entries)
        parts = in_chunks(msgspec.msgpack.encode(rows))
        await self._calls.ask(RestoreWorkflow, *fields, deadline=self._deadline(), parts=parts)
