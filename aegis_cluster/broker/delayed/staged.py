"""Forwards the tasks of committed transactions to their coordinators.

A transaction *stages* a task as a record in `__later+`, the internal topic of delayed messages, so
the task commits or aborts with the transaction's other messages. The record is removed only after
the coordinator has stored the task. The coordinator knows a task by its name, so forwarding it
twice does no harm.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, NotReady, SubscriptionNotFound
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.wire.messages.delayed import SCHEDULE
from aegis_cluster.wire.messages.tasks import EnqueueTasks, NamedTask, in_chunks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from aegis_cluster.broker.delayed.commands import TimetableEntry
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.protocol import Reply

NAMED_TASK: Final = msgspec.msgpack.Decoder(NamedTask)
CALL_MS: Final = 5_000
RETRY_MS: Final = 200
WARN_AFTER_MS: Final = 10_000

log = logging.getLogger(__name__)


class Forwarder:
    """Forwards one batch at a time for each topic, which keeps the order of its tasks.

    wake: begins a round (iteration) of the scheduler of delayed messages.
    """

    def __init__(self, env: Environment, wake: Callable[[], None]) -> None:
        self.forwarded: set[int] = set()
        """The records whose tasks are stored, until a round has removed them."""
        self._env = env
        self._wake = wake
        self._leaders = LeaderCache(env)
        self._in_flight: set[LogId] = set()
        self._queues: dict[LogId, str] = {}
        """By topic, the queue that keeps the states of its tasks."""
        self._retry_ms: dict[LogId, int] = {}
        self._failing_since_ms: dict[LogId, int] = {}
        self._warning = RepeatedWarning(log)

    @property
    def is_busy(self) -> bool:
        return bool(self._in_flight or self._retry_ms or self.forwarded)

    def has_work(self) -> bool:
        now_ms = self._env.now_ms
        return bool(self.forwarded) or any(at_ms <= now_ms for at_ms in self._retry_ms.values())

    def begin_round(self, targets: Collection[LogId]) -> set[LogId]:
        """Return the topics whose tasks have to wait in this round.

        targets: the topics in the timetable (the index of delayed messages); what is known of
            others is dropped.
        """
        now_ms = self._env.now_ms
        self._retry_ms = {target: at for target, at in self._retry_ms.items() if at > now_ms}
        for known in (self._queues, self._failing_since_ms):
            for target in known.keys() - targets:
                del known[target]
        return self._in_flight | self._retry_ms.keys()

    def forward(self, entries: Sequence[TimetableEntry]) -> None:
        """Try once to have the coordinator store these tasks of one topic."""
        target = entries[0].target
        schedules = [SCHEDULE.decode(entry.schedule) for entry in entries]
        tasks = tuple(NAMED_TASK.decode(schedule.staged_task) for schedule in schedules)
        request = EnqueueTasks(entries[0].topic, self._queues.get(target, ""), target, tasks)
        coordinators = self._env.metadata.topics.get(SUBSCRIPTIONS_TOPIC)
        placed = () if coordinators is None else coordinators.partitions
        log_id = placed[request.partition_of(len(placed))].log_id if placed else None
        leader = None if log_id is None else self._leaders.of(log_id)
        if log_id is None or leader is None:
            self._failed(entries[0], NotReady("This node does not know their coordinator."))
            return

        def answered(reply: Reply | AegisError) -> None:
            self._in_flight.discard(target)
            if isinstance(reply, SubscriptionNotFound):
                # The states of the tasks have moved to this queue.
                self._queues[target] = reply.details["holder"]
            elif isinstance(reply, AegisError):
                self._leaders.failed(log_id, reply)
            if isinstance(reply, AegisError):
                self._failed(entries[0], reply)
            else:
                self._failing_since_ms.pop(target, None)
                self.forwarded.update(entry.id for entry in entries)
                self._wake()

        messages = [SCHEDULE.encode(replace(schedule, staged_task=b"")) for schedule in schedules]
        parts = in_chunks(msgspec.msgpack.encode(messages))
        self._in_flight.add(target)
        self._env.call(leader, request, answered, wait_ms=CALL_MS, parts=parts)

    def _failed(self, first: TimetableEntry, error: AegisError) -> None:
        now_ms = self._env.now_ms
        self._retry_ms[first.target] = now_ms + RETRY_MS
        if now_ms - self._failing_since_ms.setdefault(first.target, now_ms) >= WARN_AFTER_MS:
            text = f"Committed tasks for {first.topic} are overdue, and are kept: {error}"
            self._warning.warn(first.topic, text)
