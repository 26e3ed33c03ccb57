"""Flushes the records (rows) of tasks from their in-memory tables to disk, and looks them up.

On disk, rows are delayed messages in the internal topic `__later+`, which expire when they are due.

The rule it protects: a row is in its table, on disk or in both until it is forgotten. Flushing one
twice does no harm, because the highest version counts.

A manager (`TaskManager`) is such a table with its uncommitted changes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.broker.subscriptions.commands import Flushed
from aegis_cluster.broker.subscriptions.tasks.table import in_pages
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, NotReady, Refused, StorageFailed
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.limits import KIB, MIB, TASK_KEPT_MS_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.messages.tasks import (
    FINAL_STATES,
    TASK_ROWS,
    FindRows,
    FlushRows,
    FoundRows,
    is_position_key,
    read_part,
)
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.live import LiveSubscriptions
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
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
    """Flushes and finds the rows of all task tables of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = LeaderCache(env)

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
        later = self._env.metadata.topics.get(DELAYED_TOPIC)
        if later is None:
            return None
        return later.partitions[partition_for(topic.encode(), len(later.partitions))].log_id

    def flush(self, coordinator: LiveSubscriptions, manager: TaskManager) -> None:
        """Flush the oldest committed rows of a table, if it is time."""
        now_ms = self._env.now_ms
        committed = coordinator.state_machine.table.task_tables.get(manager.key)
        if manager.is_sending or committed is None or not manager.table.rows:
            manager.flush_ms = manager.flush_ms if manager.table.rows else now_ms + EVERY_MS
            return
        log = self.log_for(manager.key.topic)
        if log is None or (now_ms < manager.flush_ms and manager.table.size < AT_ONCE_BYTES):
            return
        unflushed = [row for row in committed.all_rows() if row.version > manager.table.flushed]
        unflushed.sort(key=lambda row: row.version)
        rows = next(in_pages(unflushed, AT_ONCE_BYTES), None)
        if rows is None or committed.ownership != manager.table.ownership:
            return

        def done(reply: Reply | AegisError | None) -> None:
            manager.is_sending = False
            if not isinstance(reply, AegisError) and _is_usable(coordinator, manager):
                manager.flush_ms = self._env.now_ms + EVERY_MS
                with suppress(Refused):  # they are flushed again
                    coordinator.append_for(manager, [Flushed(manager.key, rows[-1].version)])
                    self.flush(coordinator, manager)

        target = manager.table.ownership.log
        manager.is_sending = True
        if messages := messages_with(rows, target):
            self.call(
                log, FlushRows(log, target, manager.key.topic), done, [encode_batch(messages)]
            )
        else:
            done(None)

    def find(
        self,
        coordinator: LiveSubscriptions,
        manager: TaskManager,
        keys: Sequence[str],
        size: int,
        then: Callable[[Lookup], None],
        otherwise: Callable[[AegisError], None],
    ) -> None:
        """Call `then` with all rows of these tasks, once the coordinator has confirmed that it
        leads. `otherwise` also gets what `then` raises.

        size: the byte budget for large values; 0 also omits progress and attempts.
        """
        lookup = manager.lookup(keys)
        log = self.log_for(manager.key.topic)

        def answered(reply: Reply | AegisError | None) -> None:
            try:
                if isinstance(reply, AegisError) or not _is_usable(coordinator, manager):
                    why = reply if isinstance(reply, AegisError) else "They have moved."
                    raise NotReady(f"The states of tasks cannot be read now. {why}")
                if not lookup.is_complete(manager.table):
                    self.find(coordinator, manager, keys, size, then, otherwise)
                    return
                if reply is not None:
                    lookup.add(read_part(TASK_ROWS, read(FoundRows, reply.fields).rows))
                coordinator.at(self._env.now_ms)
                then(lookup)
            except StorageFailed:
                raise
            except AegisError as error:
                otherwise(error)

        if log is None and manager.is_written:  # the coordinator's log has the table
            raise NotReady(f"This node does not know {DELAYED_TOPIC} yet.")
        confirmed = partial(answered, None)
        if log is not None and keys:
            request = FindRows(log, manager.table.ownership.log, tuple(keys), size)
            confirmed = partial(self.call, log, request, answered)
        coordinator.partition.after_read_index(confirmed, otherwise)


def _is_usable(coordinator: LiveSubscriptions, manager: TaskManager) -> bool:
    return (
        coordinator.is_current
        and coordinator.managers.get(manager.key) is manager
        and manager.is_here  # the table has not moved to another coordinator
    )


def messages_with(rows: Sequence[TaskRow], target: LogId) -> list[Row]:
    """Return delayed messages with the rows, each of which is due when its rows are forgotten."""
    alike: defaultdict[tuple[int, int], list[TaskRow]] = defaultdict(list)
    for row in rows:
        # The index of outcomes knows only when their message is due.
        # A position key names a task by its log and offset.
        is_indexed = row.state in FINAL_STATES and is_position_key(row.key)
        if row.keep_ms:
            alike[row.keep_ms.bit_length(), row.keep_ms if is_indexed else 0].append(row)
    messages: list[Row] = []
    for page in (page for group in alike.values() for page in in_pages(group, RECORD_BYTES)):
        keep_ms = min(TASK_KEPT_MS_MAX, max(row.keep_ms for row in page))
        schedule = Schedule(target, keep_ms, None, 0, None, msgspec.msgpack.encode(page), [])
        messages.append((0, None, SCHEDULE.encode(schedule), []))
    return messages
