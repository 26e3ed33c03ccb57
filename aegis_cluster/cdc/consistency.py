"""Marks the points at which a change feed adds up to a state that its database has had.

Such a *consistent point* lies between two transactions, and holds for all tables that no snapshot
is reading. The change before it has the field `incomplete`, with the names of the other tables.

A snapshot may turn out to be complete after its last row was sent. A record of its own would
surprise consumers, so the connector then encodes the offset in its writer id, which each partition
stores and readers can ask for.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.envelope import LAST_CHANGE_SUFFIX, SNAPSHOT_OP

if TYPE_CHECKING:
    from aegis_cluster.cdc.envelope import Change, EncodedChange

ALL_TABLES: Final = "*"


class ConsistentPoint(NamedTuple):
    """A consistent point of a source.

    incomplete: the full names of the tables for which it does not hold, or `ALL_TABLES`.
    is_open: whether a part of a transaction follows it.
    before: the position of that part.
    """

    incomplete: frozenset[str]
    is_open: bool = False
    before: tuple[int, int] | None = None

    def within(self, changes: Sequence[Change]) -> ConsistentPoint | None:
        """Find the point among the newest changes. Returns None if it lies before them."""
        if not self.is_open:
            return self
        for index in reversed(range(len(changes))):
            if changes[index].is_last:
                return ConsistentPoint(self.incomplete).followed_by(changes[index + 1 :])
        return None

    def followed_by(self, changes: Sequence[Change]) -> ConsistentPoint:
        if self.is_open or not changes:
            return self
        return ConsistentPoint(self.incomplete, True, changes[0].position)


COMPLETE: Final = ConsistentPoint(frozenset())


def mark_consistent(
    share: list[EncodedChange], point: ConsistentPoint, bytes_max: int, *, is_alone: bool
) -> bool:
    """Mark a point in the changes for one partition. Returns whether they end with a mark for all
    tables.

    is_alone: whether the feed has no other partition.
    """
    index = len(share) - 1
    while index >= 0 and point.before is not None and share[index].position >= point.before:
        index -= 1
    if index < 0:
        return False
    change = share[index]
    tables = point.incomplete
    if change.op == SNAPSHOT_OP and not is_alone:  # the others may not have their rows yet
        tables |= {change.source.full_name}
    end = LAST_CHANGE_SUFFIX + b"}" if change.is_last else b"}"
    field = b',"incomplete":' + msgspec.json.encode(sorted(tables))
    value = change.value.removesuffix(end) + field + end
    if len(value) + len(change.record_key or b"") > bytes_max:
        return False
    share[index] = msgspec.structs.replace(change, value=value)  # partitions share truncates
    return not tables and index == len(share) - 1
