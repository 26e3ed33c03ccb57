"""Sends the notes of a task table to the tables that they are for, even if that is itself.

The rule it protects: a note is sent only once it is committed, and removed only once its effect is.
The notes for one topic keep their order. A message moves to the outbox in the frame that removes
its note, so it is published once.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.broker.subscriptions.commands import AddToOutbox, TaskChanges
from aegis_cluster.errors import AegisError, Refused, SubscriptionNotFound
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.limits import MIB, TASKS_AT_ONCE_MAX
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.messages.tasks import in_chunks
from aegis_cluster.wire.messages.workflows import MAIL, DeliverNotes, Publish

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster.broker.delayed.outbox import OutboxSender
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager
    from aegis_cluster.broker.subscriptions.tasks.store import RowStore
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.workflows import Note
    from aegis_cluster.wire.protocol import Reply

BATCH_BYTES: Final = MIB // 2
"""A larger note is sent alone."""
LOOKED_AT_MAX: Final = 10_000
OUTBOX_BATCHES_MAX: Final = 16


class MailSender:
    """Empties the mail of the task tables of one shard."""

    def __init__(self, env: Environment, store: RowStore, outbox_sender: OutboxSender) -> None:
        self._env = env
        self._store = store
        self._outbox_sender = outbox_sender

    def send_on_commit(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        def send() -> None:
            if _is_usable(coordinator, manager):
                self._outbox_sender.send(coordinator)
                with suppress(Refused):  # the next tick tries again
                    self.send(coordinator, manager)

        coordinator.partition.on_commit(manager.index, send, lambda _: None)

    def send(self, coordinator: SubscriptionCoordinator, manager: TaskManager) -> None:
        """Send the next notes for each topic. Raises `Refused`."""
        for (topic, log, is_message), notes in _batches(coordinator, manager).items():
            info = self._env.metadata.topics.get(topic)
            is_other = info is not None and info.identity > log
            if is_other or coordinator.is_deleted(log):
                coordinator.append_for(manager, [_removal(manager, notes)])
            elif not is_message:
                self._deliver(coordinator, manager, topic, log, notes)
            elif len(coordinator.state_machine.table.outbox) < OUTBOX_BATCHES_MAX:
                published = (note for note in notes.values() if isinstance(note, Publish))
                rows = [(0, topic.encode(), note.schedule, ()) for note in published]
                post = AddToOutbox(encode_batch(rows), (topic, log))
                coordinator.append_for(manager, [_removal(manager, notes), post])
                self.send_on_commit(coordinator, manager)

    def _deliver(
        self,
        coordinator: SubscriptionCoordinator,
        manager: TaskManager,
        topic: str,
        log: LogId,
        notes: dict[int, Note],
    ) -> None:
        agenda = manager.agenda
        if log in agenda.sending:
            return
        own = manager.key.name if topic == manager.key.topic else ""
        request = DeliverNotes(topic, agenda.holders.get(log, own), log)
        placed = self._env.metadata.topics[SUBSCRIPTIONS_TOPIC].partitions
        answered = partial(self._answered, coordinator, manager, log, list(notes))
        agenda.sending.add(log)
        parts = in_chunks(msgspec.msgpack.encode(list(notes.values())))
        self._store.call(placed[request.partition_of(len(placed))].log_id, request, answered, parts)

    def _answered(
        self,
        coordinator: SubscriptionCoordinator,
        manager: TaskManager,
        log: LogId,
        numbers: list[int],
        reply: Reply | AegisError,
    ) -> None:
        manager.agenda.sending.discard(log)
        if isinstance(reply, SubscriptionNotFound):
            manager.agenda.holders[log] = reply.details["holder"]
        elif not isinstance(reply, AegisError) and _is_usable(coordinator, manager):
            with suppress(Refused):  # they are sent again
                coordinator.append_for(manager, [_removal(manager, numbers)])
                self.send(coordinator, manager)


def _is_usable(coordinator: SubscriptionCoordinator, manager: TaskManager) -> bool:
    is_known = coordinator.managers.get(manager.key) is manager
    return coordinator.is_current and is_known and manager.is_here


def _batches(
    coordinator: SubscriptionCoordinator, manager: TaskManager
) -> dict[tuple[str, LogId, bool], dict[int, Note]]:
    """Return the first committed notes, by their topic and by whether they are messages."""
    committed = coordinator.state_machine.table.task_tables.get(manager.key)
    batches: dict[tuple[str, LogId, bool], dict[int, Note]] = {}
    sizes: dict[tuple[str, LogId, bool], int] = {}
    for number, data in islice(manager.table.workflows.mail.items(), LOOKED_AT_MAX):
        if committed is None or number not in committed.workflows.mail:
            break
        mail = MAIL.decode(data)
        target = (mail.topic, mail.log, isinstance(mail.note, Publish))
        batch = batches.setdefault(target, {})
        sizes[target] = sizes.get(target, 0) + len(data)
        if not batch or (sizes[target] <= BATCH_BYTES and len(batch) < TASKS_AT_ONCE_MAX):
            batch[number] = mail.note
    return batches


def _removal(manager: TaskManager, numbers: Iterable[int]) -> TaskChanges:
    return TaskChanges(manager.key, mail=tuple((number, b"") for number in numbers))
