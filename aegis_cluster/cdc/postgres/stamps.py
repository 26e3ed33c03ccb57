"""Finds changes of a table's rows that PostgreSQL does not send, by their traces in its catalog.

A setting that was changed and changed back looks as before. But its row in the catalog has another
id, or was written by another transaction (`xmin`). A table's `CatalogFingerprint` has these
numbers, so it also shows what has happened between two comparisons, or while no connector ran.
"Stamp" is short for such a fingerprint.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.cdc.postgres.connection import import_driver
from aegis_cluster.cdc.postgres.types import FIRST_USER_OID

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.connection import RunQuery

_BY_SCHEMA: Final = """
    UNION ALL SELECT 's' || s.oid || ':' || d.xmin FROM family, pg_depend d,
        pg_publication_namespace s WHERE s.pnpubid = p.oid AND d.classid = 'pg_class'::regclass
        AND d.objid = family.oid AND d.refclassid = 'pg_namespace'::regclass
        AND d.refobjid = s.pnnspid
"""
"""A query for PostgreSQL 15 and later. A table's dependency on its schema is written again when it
moves."""
_STAMPS: Final = """
SELECT c.oid, c.relfilenode, pg_snapshot_xmin(pg_current_snapshot())::xid::text,
    p.xmin::text, own.oid IS NOT NULL,
    ARRAY(WITH family AS (SELECT c.oid UNION SELECT relid::oid FROM pg_partition_ancestors(c.oid))
        SELECT 'all' WHERE p.puballtables
        UNION ALL SELECT 't' || r.oid FROM family, pg_publication_rel r
            WHERE r.prpubid = p.oid AND r.prrelid = family.oid {}
        ORDER BY 1),
    ARRAY(SELECT i.xmin::text FROM pg_partition_ancestors(c.oid) a, pg_inherits i
        WHERE i.inhrelid = a.relid AND own.oid IS NULL AND NOT p.puballtables ORDER BY 1),
    (SELECT oid FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p'
        AND c.relreplident = 'f'),
    ARRAY(SELECT ARRAY[atttypid::int8, xmin::text::int8] FROM pg_attribute
        WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum),
    ARRAY(WITH RECURSIVE above (oid, tie) AS (SELECT c.oid, NULL UNION
            SELECT inhparent, inhparent || ':' || i.xmin FROM above, pg_inherits i
            WHERE inhrelid = above.oid AND NOT inhdetachpending)
        SELECT tie FROM above WHERE tie IS NOT NULL ORDER BY 1)
FROM pg_class c LEFT JOIN pg_publication p ON p.pubname = %s
    LEFT JOIN pg_publication_rel own ON own.prpubid = p.oid AND own.prrelid = c.oid
WHERE c.oid = ANY (%s::oid[])
"""
_PARTS: Final = """
WITH RECURSIVE used (root, oid) AS (
    SELECT root, root FROM unnest(%s::oid[]) root
    UNION
    SELECT root, part FROM used JOIN pg_type t USING (oid), LATERAL (
        SELECT t.typbasetype UNION SELECT t.typelem
        UNION SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
        UNION SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)
    ) parts (part)
)
SELECT root, e.oid::text, e.xmin::text FROM used JOIN pg_enum e ON e.enumtypid = used.oid
UNION ALL
SELECT root, t.oid::text, ARRAY(SELECT attnum FROM pg_attribute
    WHERE attrelid = t.typrelid AND attnum > 0 AND NOT attisdropped ORDER BY 1)::text
    FROM used JOIN pg_type t USING (oid) WHERE t.typrelid <> 0
"""
"""Selects what the text of a type's values depends on: members of enums, and fields of rows."""
_TEXTS: Final = frozenset({25, 1043})
"""`text` and `varchar`, whose values stay the same if one becomes the other."""
SAMPLE_ROWS: Final = 1_000


class ColumnStamp(NamedTuple):
    """The version of a column.

    writer: the transaction that last altered the column.
    parts: versions of what `_PARTS` selects for its type, by id.
    """

    type: int
    writer: int
    parts: dict[str, str]

    def has_other_form(self, before: ColumnStamp) -> bool:
        """Whether values that are stored as before may have another text, or another type."""
        if self.type != before.type:
            return not {self.type, before.type} <= _TEXTS
        return any(self.parts.get(part, was) != was for part, was in before.parts.items())


class MissedChanges(NamedTuple):
    """Changes that were not sent.

    reason: the end of a sentence about the table.
    is_void: whether the feed may have rows under keys that the table does not have.
    """

    reason: str
    is_void: bool = True


@dataclass(frozen=True, slots=True)
class CatalogFingerprint:
    """The traces in the catalog of one table.

    published: identifies the rows by which it is published; empty: it is not.
    is_listed: whether the publication names the table itself.
    is_narrowed: whether it sends only some columns or rows.
    key: the id of a primary key that the stream does not describe (`REPLICA IDENTITY FULL`).
    file: the id of its file.
    columns: by their numbers.
    horizon: all older transactions had ended when this was read.
    ties: identify the rows that make it a part of other tables; None: a release up to 0.4 has
        stored this.
    """

    published: str
    is_listed: bool
    is_narrowed: bool
    key: int | None
    file: int
    columns: tuple[ColumnStamp, ...]
    horizon: str = field(compare=False)
    ties: tuple[str, ...] | None = None

    def gap(
        self,
        before: CatalogFingerprint | None,
        names: Sequence[str | None],
        key: Collection[str],
        is_rewritten: Callable[[str], bool],
    ) -> MissedChanges | None:
        """Return what the stream may have missed since an earlier stamp, or None.

        before: None: an earlier release has read the table.
        names: the columns in the feed, by their numbers.
        is_rewritten: see `has_only_newer_rows`.
        """
        if before is None:
            return (
                MissedChanges("was read without its publication's limits")
                if self.is_narrowed
                else None
            )
        if self.published != before.published:
            return MissedChanges("was out of its publication, or that was altered")
        if None not in (self.key, before.key) and self.key != before.key:
            return MissedChanges("had no primary key for a while")
        columns = zip(names, self.columns, before.columns, strict=False)
        altered = {name: (now, was) for name, now, was in columns if name and now != was}
        changed = {name for name, (now, was) in altered.items() if now.has_other_form(was)}
        if self.file != before.file:
            # A new column's default may have been dropped, and only the new file has its values.
            changed |= {name for name in names[len(before.columns) :] if name}
        # A table that the publication names cannot become UNLOGGED.
        may_differ = self.file != before.file and (altered or not self.is_listed)
        if may_differ and is_rewritten(before.horizon):
            if not self.is_listed:
                return MissedChanges("was rewritten, and may have been UNLOGGED")
            changed |= {*altered}
        if not changed:
            # Readers that materialize its new parent have skipped its rows.
            is_attached = before.ties is not None and {*(self.ties or ())} - {*before.ties}
            return (
                MissedChanges("has become a part of another table", False) if is_attached else None
            )
        return MissedChanges(
            f"may have other values in {', '.join(sorted(changed))}", bool(changed & {*key})
        )


def read_stamps(
    ask: RunQuery, publication: str, oids: Collection[int], narrowed: Collection[int], version: int
) -> dict[int, CatalogFingerprint]:
    """Return the stamps of tables, by their ids.

    version: the server's, such as 15.
    """
    rows = ask(_STAMPS.format(_BY_SCHEMA if version >= 15 else ""), publication, [*oids])
    own_types = {kind for *_, columns, _ in rows for kind, _ in columns if kind >= FIRST_USER_OID}
    parts: defaultdict[int, dict[str, str]] = defaultdict(dict)
    if own_types:
        for kind, part, written in ask(_PARTS, [*own_types]):
            parts[kind][part] = written
    return {
        oid: CatalogFingerprint(
            " ".join([writer, *ways, *parents]) if ways else "", is_listed, oid in narrowed, key,
            file, tuple(ColumnStamp(kind, by, parts[kind]) for kind, by in columns), horizon,
            tuple(ties),
        )
        for oid, file, horizon, writer, is_listed, ways, parents, key, columns, ties in rows
    }  # fmt: skip


def has_only_newer_rows(ask: RunQuery, quoted: str, horizon: str) -> bool:
    """Whether all rows of a table may have been written since a `CatalogFingerprint.horizon`.

    `ALTER TABLE` writes each row again if it gives the table a new file. `VACUUM FULL`, `CLUSTER`
    and `SET TABLESPACE` keep the rows' transactions, so one older row shows that it was one of
    them.
    """
    errors = import_driver().errors
    try:
        return not ask(
            f"SELECT 1 FROM (SELECT xmin FROM ONLY {quoted.replace('%', '%%')} LIMIT {SAMPLE_ROWS})"
            " sample WHERE age(xmin) > age(%s::xid) LIMIT 1",
            horizon,
        )
    except (
        errors.LockNotAvailable,
        errors.InsufficientPrivilege,
        errors.UndefinedTable,
        errors.InvalidSchemaName,
    ):
        return True
