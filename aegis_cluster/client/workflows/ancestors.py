"""Notices a `join` that can never end, because its child has to wait for the run or its ancestors.

A child has to if it has the ID of one of them, or its key in an ordered queue.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.client.tasks.task import Task
from aegis_cluster.errors import Forbidden, Misuse
from aegis_cluster.wire.messages.workflows import CHILDREN
from aegis_cluster.wire.payload import encode_key
from aegis_cluster.wire.task_header import key_digest

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.wire.types import Key

ANCESTORS_HEADER: Final = "aegis-ancestors"
ANCESTORS_MAX: Final = 16


class Ancestor(NamedTuple):
    """turn: names its topic and key, if it holds back later tasks with these."""

    id: str
    turn: str


def lineage_of(message: LeasedMessage, *, is_ordered: bool) -> list[Ancestor]:
    """Return a run and its nearest ancestors."""
    turn = _turn(message.topic, message.key) if is_ordered else ""
    lineage = [Ancestor(message.task_id or "", turn)]
    with suppress(KeyError, ValueError):
        lineage += msgspec.json.decode(message.headers[ANCESTORS_HEADER], type=list[Ancestor])
    return lineage[:ANCESTORS_MAX]


def blockers_of(lineage: Sequence[Ancestor], child: str, key: Key) -> list[str]:
    """Return the IDs from the run up to the ancestor for which a child has to wait, if any."""
    turn = _turn(child.partition(":")[0], key)
    for depth, ancestor in enumerate(lineage):
        if ancestor.id == child or (turn and ancestor.turn == turn):
            return [each.id for each in lineage[: depth + 1]]
    return []


async def check_can_end(session: Session, child: str, blockers: Sequence[str]) -> None:
    """Raise `Misuse` if all the ancestors among these wait for their children."""
    for ancestor in blockers[1:]:
        try:
            status = await Task(session, ancestor).status()
        except Forbidden:
            return
        if CHILDREN not in (status.waiting_reason or ""):
            return
    if child == blockers[-1]:
        raise Misuse(f"The task {child} joins itself. Give its child another id=.")
    raise Misuse(
        f"The child {child} has the key of {blockers[-1]} in an ordered queue, so each would wait"
        " for the other. Give the child another key, or another queue."
    )


def _turn(topic: str, key: Key) -> str:
    encoded, _ = encode_key(key)
    return "" if encoded is None else f"{topic}:{key_digest(encoded).hex()}"
