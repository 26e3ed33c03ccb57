"""Moves a ledger to the partition of the queue that runs its tasks.

A task can be cancelled before any queue exists, and a queue's name decides its partition. So a
ledger without a queue yields to the first one that asks, and leaves that name behind:

    HERE ──▶ LEAVING ──the other has committed all──▶ LEFT          ARRIVING ──▶ HERE

The rule it protects: only one ledger of a topic is in use. A leaving one does not change, so its
parts may arrive more than once, and the generation tells those of an earlier move.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.commands import (
    ARRIVING,
    CODEC,
    HERE,
    LEAVING,
    LEFT,
    Record,
    Stand,
)
from aegis_cluster.errors import AegisError, NotReady, PeerViolation, Refused
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC
from aegis_cluster.wire.messages.tasks import PassLedger

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.tasks.desk import Desk
    from aegis_cluster.broker.subscriptions.tasks.filing import Filing
    from aegis_cluster.wire.protocol import Reply

MOVING = "The states of the topic's tasks are on their way to its queue."


def leave(desk: Desk, queue: str) -> None:
    """Begin to move a ledger. Raises `Refused`."""
    desk.append([replace(desk.ledger.stand, state=LEAVING, holder=queue)])
    desk.close(NotReady(MOVING))


def send(env: Environment, filing: Filing, desk: Desk) -> None:
    """Try to send a leaving ledger, part by part, once it is committed that it leaves."""
    stand = desk.ledger.stand
    coordinator = desk.coordinator
    if stand.state != LEAVING or desk.is_sending or desk.index > coordinator.partition.applied:
        return
    if desk.unsent():  # the outbox stays here, where no listing would look for these tasks
        return
    request = PassLedger(desk.key.topic, stand.holder, stand.log, stand.generation + 1, False)
    placed = env.table.topics[SUBSCRIPTIONS_TOPIC].partitions
    log = placed[request.partition_of(len(placed))].log_id
    pages: Iterator[Record] = desk.ledger.pages()

    def send_next() -> None:
        page = next(pages, None)
        request.is_last = page is None
        filing.call(log, request, sent, [CODEC.encode(page or Record(desk.key))])

    def sent(reply: Reply | AegisError) -> None:
        if isinstance(reply, AegisError) or not coordinator.is_current:
            desk.is_sending = False
        elif not request.is_last:
            send_next()
        else:
            desk.is_sending = False
            with suppress(Refused):  # it is sent again, and recognised
                if desk.ledger.stand == stand and coordinator.desks.get(desk.key) is desk:
                    desk.append([replace(stand, state=LEFT)])

    desk.is_sending = True
    send_next()


def receive(desk: Desk, request: PassLedger, part: bytes) -> None:
    """Take a part, unless its move is over. Raises `Refused`."""
    page = CODEC.decode(part)
    stand = desk.ledger.stand
    if not isinstance(page, Record):
        raise PeerViolation("A ledger is passed in records.")
    is_same = request.generation == stand.generation
    if request.generation < stand.generation or (is_same and stand.state != ARRIVING):
        return
    arriving = Stand(desk.key, request.log, request.generation, ARRIVING)
    arrived = [replace(arriving, state=HERE)] if request.is_last else []
    desk.close(NotReady(MOVING))
    desk.version = max([desk.version, *(fact.version for fact in page.facts)])
    desk.filed = 0
    desk.append([*([] if is_same else [arriving]), replace(page, key=desk.key), *arrived])
