"""Retries or dismisses one failed task, wherever its message is kept.

The message is either still in its queue or a dead letter. `sighting` is the result of looking the
task up, and `calls.holder` is the queue that keeps the states of the topic's tasks.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.client.subscriptions.replay import DeadLetters
from aegis_cluster.client.tasks.topic_scan import id_of
from aegis_cluster.errors import TaskExpired
from aegis_cluster.wire.messages.subscriptions import StartOffset
from aegis_cluster.wire.messages.tasks import ResolveTask, State, position_in
from aegis_cluster.wire.partitioner import key_hash
from aegis_cluster.wire.task_header import key_digest

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.replay import DeadLetter
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.client.tasks.status import TaskLookup

logger = logging.getLogger(__name__)


async def resolve(
    calls: TaskClient, task_id: str, sighting: TaskLookup, deadline: float, *, dismisses: bool
) -> bool:
    """Run a failed task again, or give it up. Returns False if the task has not failed."""
    # The task's state at its coordinator.
    view = sighting.view
    position = position_in(view.key)
    # A dead letter may be kept for longer than the error of its task.
    is_forgotten = view.state == State.EXPIRED and sighting.records.outcome is None
    if position is None or not (view.state == State.FAILED or (is_forgotten and calls.holder)):
        return False
    log, offset = position
    reader = RecordReader(calls.cluster, calls.topic)
    is_gone = not dismisses and not await reader.read(log, offset, offset + 1, deadline)
    key = None if sighting.record is None else sighting.record.key
    label = (None, b"") if key is None else (key_hash(key), key_digest(key))

    async def ask(*, lacks_letter: bool) -> bool:
        fields = (StartOffset(log, offset), view.attempts, dismisses, lacks_letter, *label)
        reply = await calls.ask(ResolveTask, *fields, sighting.header.options, deadline=deadline)
        return reply.has_letter

    letter_id = task_id if sighting.record is None else id_of(calls.topic, log, sighting.record)

    def is_of_task(letter: DeadLetter) -> bool:
        return letter.message.headers.get(letter_headers.TASK) == letter_id

    if not (is_forgotten or is_gone or await ask(lacks_letter=False)):
        return True
    letters = DeadLetters(
        SubscriptionCalls(calls.cluster, calls.topic, calls.holder), lambda: deadline
    )
    if await letters.resolve_newest(is_of_task, dismisses=dismisses):
        if is_gone:
            logger.warning(
                "Retention had removed the message of the task %s, so it was published again."
                " Unless it has a chosen ID, a unique name or a delay, it runs under a new ID,"
                " which `aegis task list %s` shows.",
                task_id,
                calls.topic,
            )
        return True
    if is_forgotten:
        return False
    if is_gone:
        raise TaskExpired(
            f"The task {task_id} cannot be retried, because retention has removed its message.",
            id=task_id,
        )
    await ask(lacks_letter=True)
    return True
