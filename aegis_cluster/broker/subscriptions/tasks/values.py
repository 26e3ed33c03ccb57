"""Decides on changes of the values and counters that programs store beside task results.

A counter counts distinct members, so a retry adds nothing. Its generation changes when it starts
again. A sealed value cannot be overwritten.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.wire.messages.tasks import key_of_value
from aegis_cluster.wire.task_records import Counter, CounterMember, Value, ValueKind, ValueRecords

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.wire.messages.tasks import ValueChange
    from aegis_cluster.wire.task_records import TaskRecord

MEMBERS_LONGER_MS: Final = 7 * 86_400_000
"""Members are kept this much longer, because each new one renews only the counter's expiry."""


def keys_of(changes: Sequence[ValueChange]) -> list[str]:
    """Return the keys whose records `change` needs."""
    members = [key_of_value(change.member) for change in changes if change.member]
    return [change.key for change in changes] + members


def change(
    table: TaskTable,
    lookup: Lookup,
    changes: Sequence[ValueChange],
    values: Sequence[bytes],
    now_ms: int,
) -> tuple[list[TaskRecord], list[int]]:
    """Return the records to store, and the number of each member."""
    known = {key: ValueRecords.decode(lookup.rows_of(key)) for key in keys_of(changes)}
    new: dict[tuple[str, type], TaskRecord] = {}
    numbers = []
    for (kind, key, keep_ms, member, keeps_final), data in zip(changes, values, strict=True):
        records = known[key]
        number = 0
        if kind == "count":
            counter = records.counter
            if counter is None or not counter.count:
                counter = Counter(key, now_ms, keep_ms, 0, table.next_version(now_ms))
            member_key = key_of_value(member)
            of_member = known.setdefault(member_key, ValueRecords())
            if of_member.member is None or of_member.member.generation != counter.generation:
                counted = (counter.count + 1, counter.generation)
                records.counter = new[key, Counter] = Counter(key, now_ms, keep_ms, *counted)
                of_member.member = CounterMember(
                    member_key, now_ms, keep_ms + MEMBERS_LONGER_MS, *counted
                )
                new[member_key, CounterMember] = of_member.member
            number = of_member.member.number
        elif kind == ValueKind.DELETED:
            if records.value is not None:
                deleted = Value(key, now_ms, records.value.keep_ms, ValueKind.DELETED)
                records.value = new[key, Value] = deleted
            if records.counter is not None:
                records.counter = new[key, Counter] = Counter(key, now_ms, records.counter.keep_ms)
        elif _can_replace(records.value, keeps_final):
            records.value = new[key, Value] = Value(key, now_ms, keep_ms, ValueKind(kind), data)
        numbers.append(number)
    return list(new.values()), numbers


def _can_replace(value: Value | None, keeps_final: bool) -> bool:
    if value is None:
        return True
    if value.kind is ValueKind.FINAL:
        return not keeps_final
    return value.kind is not ValueKind.SEALED
