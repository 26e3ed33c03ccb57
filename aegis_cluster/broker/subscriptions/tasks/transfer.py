"""Moves a topic's table of task states to the coordinator of the queue that runs the tasks.

A task can be cancelled before any queue exists, and a queue's name decides its partition. So a
table without a queue yields to the first one that asks, and leaves that name behind:

    HERE ──▶ LEAVING ──the other has committed all──▶ LEFT          ARRIVING ──▶ HERE

The rule it protects: only one table of a topic is in use. A leaving one does not change, so its
parts may arrive more than once, and the generation identifies those of an earlier move.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.commands import (
    CODEC,
    InheritFromQueue,
    Ownership,
    TaskChanges,
    TaskTableState,
)
from aegis_cluster.errors import AegisError, NotReady, PeerViolation, Refused
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.wire.messages.tasks import TransferTable

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.live import LiveSubscriptions
    from aegis_cluster.broker.subscriptions.tasks.manager import TaskManager
    from aegis_cluster.broker.subscriptions.tasks.store import RowStore
    from aegis_cluster.wire.protocol import Reply

MOVING = "The states of the topic's tasks are on their way to its queue."


def leave(coordinator: LiveSubscriptions, manager: TaskManager, queue: str) -> None:
    """Begin to move a table. Raises `Refused`."""
    coordinator.append_for(
        manager, [replace(manager.table.ownership, state=TaskTableState.LEAVING, holder=queue)]
    )
    manager.close(NotReady(MOVING))


def send(
    env: Environment, store: RowStore, coordinator: LiveSubscriptions, manager: TaskManager
) -> None:
    """Try to send a leaving table, part by part, once it is committed that it leaves."""
    ownership = manager.table.ownership
    if (
        ownership.state != TaskTableState.LEAVING
        or manager.is_sending
        or manager.index > coordinator.partition.applied
    ):
        return
    if coordinator.unsent_of(
        manager
    ):  # the outbox stays here, where no listing would look for these tasks
        return
    request = TransferTable(
        manager.key.topic, ownership.holder, ownership.log, ownership.generation + 1, False
    )
    placed = env.metadata.topics[SUBSCRIPTIONS_TOPIC].partitions
    log = placed[request.partition_of(len(placed))].log_id
    pages = manager.table.pages()

    def send_next() -> None:
        page = next(pages, None)
        request.is_last = page is None
        store.call(log, request, sent, [CODEC.encode(page or TaskChanges(manager.key))])

    def sent(reply: Reply | AegisError) -> None:
        if isinstance(reply, AegisError) or not coordinator.is_current:
            manager.is_sending = False
        elif not request.is_last:
            send_next()
        else:
            manager.is_sending = False
            with suppress(Refused):  # it is sent again, and recognised
                if (
                    manager.table.ownership == ownership
                    and coordinator.managers.get(manager.key) is manager
                ):
                    coordinator.append_for(manager, [replace(ownership, state=TaskTableState.LEFT)])

    manager.is_sending = True
    send_next()


def receive(
    coordinator: LiveSubscriptions, manager: TaskManager, request: TransferTable, part: bytes
) -> None:
    """Take a part, unless its move is over. Raises `Refused`."""
    page = CODEC.decode(part)
    ownership = manager.table.ownership
    if not isinstance(page, TaskChanges | InheritFromQueue):
        raise PeerViolation("The transfer of a task table contains a command of the wrong kind.")
    is_same = request.generation == ownership.generation
    if request.generation < ownership.generation or (
        is_same and ownership.state != TaskTableState.ARRIVING
    ):
        return
    arriving = Ownership(manager.key, request.log, request.generation, TaskTableState.ARRIVING)
    arrived = [replace(arriving, state=TaskTableState.HERE)] if request.is_last else []
    manager.close(NotReady(MOVING))
    coordinator.append_for(
        manager, [*([] if is_same else [arriving]), replace(page, key=manager.key), *arrived]
    )
