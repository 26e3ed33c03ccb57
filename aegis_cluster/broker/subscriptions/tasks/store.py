"""Moves the rows of task_tables to `__later+`, which keeps them on disk, and finds them again.

The rule it protects: a row is in its table, on disk or in both until it is forgotten. RowStore one
twice does no harm, because the highest version counts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.subscriptions.commands import Flushed
from aegis_cluster.broker.subscriptions.tasks.manager import Found
from aegis_cluster.broker.subscriptions.tasks.table import in_pages
from aegis_cluster.broker.transactions.leaders import Leaders
from aegis_cluster.errors import AegisError, NotReady, Refused, StorageFailed
from aegis_cluster.ids import LATER_TOPIC
from aegis_cluster.limits import KIB, MIB, TASK_KEPT_MS_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.messages.tasks import TASK_ROWS, FindRows, FlushRows, FoundRows, read_part
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.messages.base import Request
    from aegis_cluster.wire.messages.tasks import TaskRow
    from aegis_cluster.wire.protocol import Reply

EVERY_MS = 1_000
"""Most results are asked for sooner, and so are found in memory."""
AT_ONCE_BYTES = 2 * MIB
RECORD_BYTES: Final = 32 * KIB
"""The rows that are stored, and read, as one delayed message."""
CALL_MS: Final = 2_000


class RowStore:
    """Files and finds the rows of all task_tables of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = Leaders(env)

    def call(
        self,
        log: LogId,
        request: Request[Any],
        done: Callable[[Reply | AegisError], None],
        parts: Sequence[bytes] = (),
    ) -> None:
        """Try once to ask the leader of a log."""

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, AegisError):
                self._leaders.failed(log, reply)
            done(reply)

        if (leader := self._leaders.of(log)) is None:
            done(NotReady("This node does not know the partition."))
        else:
            self._env.call(leader, request, answered, wait_ms=CALL_MS, parts=parts)

    def log_for(self, topic: str) -> LogId | None:
        """Return the log that has a topic's rows; None if there is none yet."""
        later = self._env.table.topics.get(LATER_TOPIC)
        if later is None:
            return None
        return later.partitions[partition_for(topic.encode(), len(later.partitions))].log_id

    def file(self, manager: TaskManager) -> None:
        """File the oldest committed rows of a table, if it is time."""
        now_ms = self._env.now_ms
        committed = manager.coordinator.fold.table.task_tables.get(manager.key)
        if manager.is_sending or committed is None or not manager.table.rows:
            manager.file_ms = manager.file_ms if manager.table.rows else now_ms + EVERY_MS
            return
        log = self.log_for(manager.key.topic)
        if log is None or (now_ms < manager.file_ms and manager.table.size < AT_ONCE_BYTES):
            return
        unfiled = [row for row in committed.all_rows() if row.version > manager.filed]
        unfiled.sort(key=lambda row: row.version)
        rows = next(in_pages(unfiled, AT_ONCE_BYTES), None)
        if rows is None or committed.ownership != manager.table.ownership:
            return

        def done(reply: Reply | AegisError | None) -> None:
            manager.is_sending = False
            if not isinstance(reply, AegisError) and _is_usable(manager):
                manager.file_ms = self._env.now_ms + EVERY_MS
                with suppress(Refused):  # they are filed again
                    manager.append([Flushed(manager.key, rows[-1].version)])
                    self.file(manager)

        target = manager.table.ownership.log
        manager.is_sending = True
        if messages := _messages_with(rows, target):
            self.call(
                log, FlushRows(log, target, manager.key.topic), done, [encode_batch(messages)]
            )
        else:
            done(None)

    def find(
        self,
        manager: TaskManager,
        keys: Sequence[str],
        size: int,
        then: Callable[[Found], None],
        otherwise: Callable[[AegisError], None],
    ) -> None:
        """Call `then` with all rows of these tasks, once the coordinator has confirmed that it
        leads. `otherwise` also gets what `then` raises.

        size: see `FindRows`.
        """
        found = Found(manager, keys)
        log = self.log_for(manager.key.topic)

        def answered(reply: Reply | AegisError | None) -> None:
            try:
                if isinstance(reply, AegisError) or not _is_usable(manager):
                    why = reply if isinstance(reply, AegisError) else "They have moved."
                    raise NotReady(f"The states of tasks cannot be read now. {why}")
                if not found.is_complete(manager):
                    self.find(manager, keys, size, then, otherwise)
                    return
                if reply is not None:
                    found.add(read_part(TASK_ROWS, read(FoundRows, reply.fields).rows))
                manager.coordinator.at(self._env.now_ms)
                then(found)
            except StorageFailed:
                raise
            except AegisError as error:
                otherwise(error)

        if log is None and manager.is_written:
            raise NotReady(f"This node does not know {LATER_TOPIC} yet.")
        confirmed = partial(answered, None)
        if log is not None and keys:
            request = FindRows(log, manager.table.ownership.log, tuple(keys), size)
            confirmed = partial(self.call, log, request, answered)
        manager.coordinator.partition.on_read(confirmed, otherwise)


def _is_usable(manager: TaskManager) -> bool:
    coordinator = manager.coordinator
    return (
        coordinator.is_current
        and coordinator.managers.get(manager.key) is manager
        and manager.is_here
    )


def _messages_with(rows: Sequence[TaskRow], target: LogId) -> list[Row]:
    """Return delayed messages with the rows, each of which is due when its rows are forgotten."""
    alike: defaultdict[int, list[TaskRow]] = defaultdict(list)
    for row in rows:
        if row.keep_ms:
            alike[row.keep_ms.bit_length()].append(row)
    messages: list[Row] = []
    for page in (page for group in alike.values() for page in in_pages(group, RECORD_BYTES)):
        keep_ms = min(TASK_KEPT_MS_MAX, max(row.keep_ms for row in page))
        schedule = Schedule(target, keep_ms, None, 0, None, msgspec.msgpack.encode(page), [])
        messages.append((0, None, SCHEDULE.encode(schedule), []))
    return messages
