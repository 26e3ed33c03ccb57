"""Says whose rows a table of the target has.

A target names a table without its schema, so two tables of the source may lead to one of its own.
The first that has rows owns it, until it is emptied.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.names import is_table, normalize_case

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.mirror.offsets import Rows
    from aegis_cluster.cdc.targets.target import Target

OWNER_PARTITION: Final = -4
"""A number that replaces a partition's number in the table of offsets. It stores the CRC-32 of the
schema whose table of this name has rows in the target."""
NOBODY: Final = -1
"""Replaces that schema once the table was emptied."""
FOREIGN_PARTITION: Final = -6
"""Like `OWNER_PARTITION`. It stores 1 if the table had rows before the feed's first one."""
GUARDED_PARTITION: Final = -7
"""Stored with a name in a mirror's `tables` that has begun under release 0.7 or later. The tables
of older names may have the feed's rows without an owner."""


def has_foreign_rows(target: Target, have: Rows, source: ChangeSource) -> bool:
    """Whether a table has rows, although the feed has never written to it."""
    names = {name for name, number in have if number >= 0 and is_table(source, [name])}
    is_guarded = all((name, GUARDED_PARTITION) in have for name in names)
    is_new = is_guarded and (source.table, OWNER_PARTITION) not in have
    return is_new and has_rows(target, source.table)


def has_rows(target: Target, table: str) -> bool:
    if target.key_of(table) is None:
        return False
    return bool(target.ask(f"SELECT 1 FROM {target.named(table)} LIMIT 1"))


def schema_number(source: ChangeSource) -> int:
    """Return the number that is stored for a table's schema."""
    return zlib.crc32(source.schema.encode())


def other_owner(target: Target, feed: str, source: ChangeSource) -> str | None:
    """Return the name of the target's table for `source`, if it has the rows of another table."""
    same = target.spelled if normalize_case(source, "A") == "A" else str
    for (key, number), schema in target.offsets(feed).items():
        table = key[len(feed) + 1 :] or "*"
        if number == OWNER_PARTITION and schema != NOBODY and same(table) == same(source.table):
            return None if (table, schema) == (source.table, schema_number(source)) else table
    return None
