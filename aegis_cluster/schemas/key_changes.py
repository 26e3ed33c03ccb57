"""Pairs the two halves of a change of a row's key, for all readers of a feed.

A feed has such a change as a delete and then an insert. PostgreSQL leaves the unchanged long values
out of the insert, so a reader takes them from the deleted row. The halves may be in different
partitions, where the insert can follow the delete of an unrelated row.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


def is_key_change(deleted_at: Sequence[Any] | None, inserted_at: Sequence[Any] | None) -> bool:
    """Whether a delete and an insert are one change. Each is given by its `lsn` and `sequence`."""
    if deleted_at is None or inserted_at is None:
        return False
    lsn, sequence = deleted_at
    return isinstance(sequence, int) and (lsn, sequence + 1) == tuple(inserted_at)
