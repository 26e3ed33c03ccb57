"""Cancels tasks: one, all with a key, or all that are delayed.

The coordinator knows a task by its position in the topic, or by a name while it is delayed. The
state `PLACED` redirects from one such task key to another. In a reply, `is_worker_notified` says
that every worker with the task knows of its end, and `may_start_for_ms` how long one that lost its
lock might still begin it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.connection.coordinators import exists
from aegis_cluster.client.tasks import delayed
from aegis_cluster.client.tasks.calls import task_client_for_reading
from aegis_cluster.client.tasks.status import forwarding_key
from aegis_cluster.client.tasks.topic_scan import TopicScan
from aegis_cluster.errors import Misuse, OutcomeUnknown
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.tasks import (
    FINAL_STATES,
    UNFINISHED,
    CancelTasks,
    EndTask,
    State,
    key_at,
    key_named,
)
from aegis_cluster.wire.payload import encode_key
from aegis_cluster.wire.task_header import header_in

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.calls import TaskClient
    from aegis_cluster.client.tasks.topic_scan import Found
    from aegis_cluster.wire.messages.tasks import TaskView
    from aegis_cluster.wire.types import Key

ANSWER_S: Final = 2.0
"""With less time than this left, a worker's confirmation is not awaited again."""
AT_ONCE: Final = 500


async def cancel(
    calls: TaskClient, key: str, what: str, deadline: float, *, cleans_up: bool = True
) -> TaskView | None:
    """Cancel a task, and wait until no worker may begin it. Returns it; None if it has finished
    otherwise. Raises `OutcomeUnknown`.

    what: names the task in errors.
    cleans_up: a workflow that has begun is only asked to end.
    """
    while True:
        ended = await calls.ask(EndTask, key, State.CANCELLED.value, cleans_up, deadline=deadline)
        if ended.view.state == State.PLACED:
            key = forwarding_key(ended.view)
        elif ended.view.state != State.CANCELLED:
            return None if ended.view.state in FINAL_STATES else ended.view
        elif (
            ended.is_worker_notified
            and calls.cluster.now() + ended.may_start_for_ms / 1000 <= deadline
        ):
            await asyncio.sleep(ended.may_start_for_ms / 1000)
            return ended.view
        elif ended.is_worker_notified or deadline - calls.cluster.now() < ANSWER_S:
            raise OutcomeUnknown(
                f"{what} is cancelled, but its worker does not answer, and may run it all the"
                " same. Repeat the call to wait longer."
            )


async def cancel_by_key(
    session: Session, topic: str, key: Key, deadline_of: Callable[[], float]
) -> int:
    """See `engine.cancel_tasks`."""
    encoded, _ = encode_key(key)
    if encoded is None:
        raise Misuse("key is None; give the key of the tasks to cancel, or purge their queue.")
    await session.cluster.refresh_partitions(topic, deadline_of())
    await session.cluster.topic(topic, deadline_of())
    if (calls := await task_client_for_reading(session, topic, deadline_of())) is None:
        return 0
    cancellation = BulkCancellation(calls, deadline_of)
    await cancellation.by_key(encoded)
    return cancellation.count


class BulkCancellation:
    """Cancels many tasks of one topic, and counts them.

    deadline_of: returns the deadline of each step.
    """

    def __init__(self, calls: TaskClient, deadline_of: Callable[[], float]) -> None:
        self._calls = calls
        self._deadline_of = deadline_of
        self._unconfirmed: dict[str, None] = {}
        self.count = 0

    async def by_key(self, key: bytes) -> None:
        """Cancel the unfinished tasks with a key. A task that changes its state meanwhile is
        found, because the search goes by the offsets that are unsettled."""
        if not await exists(self._calls.cluster, self._deadline_of(), DELAYED_TOPIC):
            return
        await self.delayed(lambda task: task.key == key)
        scan = TopicScan(self._calls, UNFINISHED, 0, self._deadline_of())
        found: list[Found] = []
        for log, offsets in (await scan.bounds()).items():
            async with aclosing(scan.backwards(log, offsets)) as batches:
                async for batch in batches:
                    found += [(cursor, record) for cursor, record in batch if record.key == key]
                    if len(found) >= AT_ONCE:
                        await self._cancel_in_topic(found)
                        found = []
                    scan.deadline = self._deadline_of()
        await self._cancel_in_topic(found)
        await self.confirm()

    async def delayed(self, accepts: Callable[[delayed.DelayedTask], bool]) -> None:
        """Cancel those of the tasks that have not reached the topic for which `accepts` is true."""
        calls = self._calls
        # Wait until the coordinator has passed on all tasks that were enqueued before.
        await calls.until_sent(self._deadline_of())
        after = None
        while (page := await delayed.page(calls, after, AT_ONCE, self._deadline_of())).last:
            tasks = [task for task in page.tasks if accepts(task)]
            # The names come first, so that a message which is arriving is skipped.
            self.count += await self._cancel([key_named(task.name) for task in tasks])
            withdraw = partial(delayed.withdraw, calls, deadline=self._deadline_of())
            await map_concurrently(withdraw, [task.message for task in tasks])
            after = page.last

    async def confirm(self) -> None:
        """Wait until no worker may begin any of the cancelled tasks. Raises `OutcomeUnknown`."""
        what = f"A task of {self._calls.topic}"
        deadline = self._deadline_of()
        await map_concurrently(
            lambda key: cancel(self._calls, key, what, deadline), [*self._unconfirmed]
        )

    async def _cancel_in_topic(self, found: Sequence[Found]) -> None:
        """Cancel tasks by their positions, and those with names also by these: either may be the
        only key that the coordinator knows."""
        headers = [header_in(record.headers) for _, record in found]
        names = [key_named(header.terms.name) for header in headers if header and header.terms.name]
        by_position = await self._cancel([key_at(*cursor.position) for cursor, _ in found])
        await self._cancel(names)
        self.count += by_position

    async def _cancel(self, keys: Sequence[str]) -> int:
        count = 0
        while keys:
            reply = await self._calls.ask(
                CancelTasks, tuple(keys), True, deadline=self._deadline_of()
            )
            count += reply.count
            self._unconfirmed.update(dict.fromkeys(reply.unconfirmed))
            keys = reply.placed
        return count
