"""Finds out whether a named task of release 0.5 has lost its message.

That release did not record where the delayed message of a named task arrived. If no worker reads
the message, because of a purge, a reset or retention, nothing links the name to what was skipped.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.tasks import delayed
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.tasks import AskTasks, State
from aegis_cluster.wire.task_records import TaskRecords

if TYPE_CHECKING:
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.wire.messages.tasks import TaskView

IN_TRANSIT_MS: Final = 10_000
"""A task that has been due for a shorter time is not worth the requests."""
SEARCH_S: Final = 5.0


async def is_lost(calls: TaskClient, view: TaskView, deadline: float) -> bool:
    """Whether a waiting task is certainly neither among the delayed messages nor in the backlog."""
    if not _is_unlinked(view) or (submission := TaskRecords.decode(view.rows).submission) is None:
        return False
    if now_ms() - (delayed.due_ms_of(submission) or submission.time_ms) < IN_TRANSIT_MS:
        return False
    until = min(deadline, calls.cluster.now() + SEARCH_S)
    with suppress(AegisError):  # an outage must not hide the status
        # The first check only saves the search. The others follow the way of the message.
        if await _has_backlog(calls, until) or await delayed.find(calls, submission, until):
            return False
        if not await _has_backlog(calls, until):
            return _is_unlinked(await calls.view(view.key, until))
    return False


def _is_unlinked(view: TaskView) -> bool:
    return view.state == State.WAITING and TaskRecords.decode(view.rows).departure is None


async def _has_backlog(calls: TaskClient, deadline: float) -> bool:
    ends = await list_offsets(calls.cluster, calls.topic, deadline)
    partitions = calls.cluster.metadata.topic(calls.topic).partitions
    reply = await calls.ask(AskTasks, (), deadline=deadline)
    settled = {progress.log: progress.first for progress in reply.reach}
    return any(
        max(offsets.log_start, settled.get(partitions[number].log_id, 0)) < offsets.high_watermark
        for number, offsets in ends.items()
    )
