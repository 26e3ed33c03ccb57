"""Retries or dismisses one failed task, wherever its message is kept."""

from __future__ import annotations

import logging
import uuid
from contextlib import suppress
from operator import itemgetter
from typing import TYPE_CHECKING

from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.subscriptions import letter_headers
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.client.subscriptions.record_reader import RecordReader
from aegis_cluster.client.subscriptions.replay import DeadLetters
from aegis_cluster.client.tasks.ids import TaskId, id_of, parse_id
from aegis_cluster.errors import Forbidden, SubscriptionNotFound, TaskExpired
from aegis_cluster.wire.messages.subscriptions import StartOffset
from aegis_cluster.wire.messages.tasks import Resolved, ResolveTask, State, position_in
from aegis_cluster.wire.partitioner import key_hash
from aegis_cluster.wire.task_header import key_digest

if TYPE_CHECKING:
    from aegis_cluster.client.subscriptions.replay import DeadLetter
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.client.tasks.status import TaskLookup
    from aegis_cluster.wire.records import Record

logger = logging.getLogger(__name__)


async def resolve(
    calls: TaskClient, task_id: str, sighting: TaskLookup, deadline: float, *, dismisses: bool
) -> bool:
    """Run a failed task again, or give it up. Returns False if the task has not failed."""
    view = sighting.view
    position = position_in(view.key)
    # A dead letter may be kept for longer than the error of its task.
    is_forgotten = view.state == State.EXPIRED and sighting.records.outcome is None
    if position is None or not (view.state == State.FAILED or (is_forgotten and calls.holder)):
        return False
    log, offset = position
    reader = RecordReader(calls.cluster, calls.topic)
    is_gone = not await reader.read(log, offset, offset + 1, deadline)
    key = None if sighting.record is None else sighting.record.key
    label = (None, b"") if key is None else (key_hash(key), key_digest(key))

    async def ask(*, lacks_letter: bool) -> Resolved:
        fields = (StartOffset(log, offset), view.attempts, dismisses, lacks_letter, *label)
        request = (*fields, sighting.header.options, uuid.uuid4().hex)
        return await calls.ask(ResolveTask, *request, deadline=deadline)

    letter_id = task_id if sighting.record is None else id_of(calls.info, log, sighting.record)

    def is_of_failure(letter: DeadLetter) -> bool:
        is_of_task = letter.message.headers.get(letter_headers.TASK) == letter_id
        return is_of_task and (is_forgotten or letter.delivery_count == view.attempts)

    if not (is_forgotten or is_gone):
        # The coordinator makes the letter obsolete, so a caller need not be allowed to read it.
        reply = await ask(lacks_letter=True)
        if not reply.has_letter:
            return reply.is_done
    letters = DeadLetters(
        SubscriptionCalls(calls.cluster, calls.topic, calls.holder), lambda: deadline
    )
    try:
        is_done = await letters.resolve_newest(is_of_failure, dismisses=dismisses)
    except Forbidden:
        if not dismisses:
            raise
        is_done = None
    if is_done and is_gone and not dismisses:
        logger.warning(
            "Retention had removed the message of the task %s, so it was published again."
            " Unless it has a chosen ID, a unique name or a delay, it runs under a new ID,"
            " which `aegis task list %s` shows.",
            task_id,
            calls.topic,
        )
    if is_done or is_forgotten or (is_done is not None and is_gone):
        return bool(is_done)
    if is_gone and not dismisses:
        raise TaskExpired(
            f"The task {task_id} cannot be retried, because retention has removed its message.",
            id=task_id,
        )
    return (await ask(lacks_letter=True)).is_done


async def orphaned_letters(calls: TaskClient, deadline: float) -> dict[str, Record]:
    """Return the dead letters of the tasks whose messages retention has removed, by their IDs and
    the newest first. A user who may not read them gets none."""
    ends = await list_offsets(calls.cluster, calls.topic, deadline)
    if not calls.holder or not any(bounds.log_start for bounds in ends.values()):
        return {}
    letters = DeadLetters(
        SubscriptionCalls(calls.cluster, calls.topic, calls.holder), lambda: deadline
    )
    found = []
    with suppress(Forbidden, SubscriptionNotFound):
        found = [
            (letter.died_at, str(letter.message.headers[letter_headers.TASK]), record)
            async for letter, record in letters.with_records()
            if letter_headers.TASK in letter.message.headers
            and letter.partition in ends
            and letter.offset < ends[letter.partition].log_start
        ]
    found.sort(key=itemgetter(0, 1), reverse=True)
    return {task_id: record for _, task_id, record in found}


async def lacks_seal(calls: TaskClient, task: TaskId, found: TaskLookup, deadline: float) -> bool:
    """Whether an ID without a seal names a failed task that has one. If its message is gone, only
    its dead letter shows that."""
    is_unsealed = task.stamp is not None and task.seal is None
    if not (is_unsealed and found.record is None and found.view.state == State.FAILED):
        return False
    letters = filter(None, map(parse_id, await orphaned_letters(calls, deadline)))
    return any(letter.key == task.key and letter.seal for letter in letters)
