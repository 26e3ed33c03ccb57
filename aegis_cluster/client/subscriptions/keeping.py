"""Keeps the tasks that a task has enqueued by their IDs, for as long as that one may run again.

Such a parent enqueues the same IDs in each attempt, and counts on their being known. Only an
attempt that is followed by another has to notify the cluster, so other tasks pay nothing.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.tasks.histories import HistoryClient, accepted
from aegis_cluster.errors import (
    Forbidden,
    LockLost,
    MessageTooLarge,
    TopicNotFound,
)
from aegis_cluster.limits import TASKS_AT_ONCE_MAX
from aegis_cluster.wire.messages.workflows import ENTRY, Address, Entry, EntryKind

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.task_runs import TaskRun

_WARNING: Final = RepeatedWarning(logging.getLogger(__name__))


async def keep_enqueued(
    session: Session, queue: tuple[str, str, str], task: TaskRun, lock: MessageLock
) -> None:
    """Tie the tasks in `task.enqueued` to a task whose attempt ends.

    queue: its topic, name and token.
    """
    enqueued = [Address(*child) for child in task.enqueued]
    task.enqueued = {}
    try:
        client = await HistoryClient.of(session, queue, task.id, lock)
        history = (await client.read(begins=False)).history
        kept = {child for stored in history for child in ENTRY.decode(stored.data).children}
        new = [child for child in enqueued if child not in kept]
        for start in range(0, len(new), TASKS_AT_ONCE_MAX):
            children = tuple(new[start : start + TASKS_AT_ONCE_MAX])
            accepted(await client.write([Entry(EntryKind.KEEP, "", children=children)]))
    except LockLost:  # its next attempt does this
        return
    except (Forbidden, MessageTooLarge, TopicNotFound) as error:
        text = f"The task {task.id} cannot keep the IDs that it has enqueued while it lives."
        _WARNING.warn(queue[0], f"{text} {error}")
