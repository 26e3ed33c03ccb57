"""Decides about the values and counts that programs store under their own IDs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.subscriptions.commands import TaskChanges
from aegis_cluster.wire.messages.tasks import COUNT, MEMBER, OUTCOME, TaskRow

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.tasks.manager import Found, TaskManager
    from aegis_cluster.wire.messages.tasks import ValueChange

MEMBERS_LONGER_MS: Final = 7 * 86_400_000
"""A count is renewed by each member, and its members cannot all be."""


def keys_of(changes: Sequence[ValueChange]) -> list[str]:
    """Return the keys whose rows `change` needs."""
    return [key for it in changes for key in (it.key, it.member and f"${it.member}") if key]


def change(
    manager: TaskManager, changes: Sequence[ValueChange], values: Sequence[bytes], found: Found
) -> list[int]:
    """Store the changes, and return the number of each member. Raises `Refused`."""
    manager.check_room()
    known = {(row.key, row.slot): row for key in keys_of(changes) for row in found.of(key)}
    new: dict[tuple[str, int], TaskRow] = {}
    now_ms = manager.log_ms
    numbers = []

    def put(row: TaskRow) -> None:
        known[row.key, row.slot] = new[row.key, row.slot] = row

    for (kind, key, keep_ms, member), value in zip(changes, values, strict=True):
        number = 0
        if kind == "count":
            count = known.get((key, COUNT))
            # A member belongs to the count that began at the same version.
            begun = count.started_ms if count and count.attempt else manager.next_version()
            own = known.get((f"${member}", MEMBER))
            if own is not None and own.started_ms == begun:
                number = own.attempt
            else:
                number = 1 + (count.attempt if count else 0)
                put(TaskRow(key, COUNT, 0, now_ms, keep_ms, attempt=number, started_ms=begun))
                longer_ms = keep_ms + MEMBERS_LONGER_MS
                put(
                    TaskRow(
                        f"${member}", MEMBER, 0, now_ms, longer_ms, attempt=number, started_ms=begun
                    )
                )
        elif kind == "delete":
            for old in filter(None, (known.get((key, OUTCOME)), known.get((key, COUNT)))):
                put(TaskRow(key, old.slot, 0, now_ms, old.keep_ms, state=kind))
        elif (key, OUTCOME) not in known or known[key, OUTCOME].state != "sealed":
            put(TaskRow(key, OUTCOME, 0, now_ms, keep_ms, value, kind))
        numbers.append(number)
    if new:
        manager.append([TaskChanges(manager.key, manager.numbered(new.values()))])
    return numbers
