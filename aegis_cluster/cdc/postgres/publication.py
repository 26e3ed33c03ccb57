"""Manages the publication that a slot reads, and stores the state of its tables there.

The publication is named after the slot. Its comment has each table's `TableVersion` (its oid, key
and columns, with a `CatalogFingerprint` of its system catalog rows' versions), so that the next
connector finds what changed while none was running.

An administrator may have created or altered it. Snapshots follow its lists of columns and its row
filters. Any other setting that is not known to leave the stream whole is refused.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.postgres.basis import TableVersion
from aegis_cluster.cdc.postgres.connection import LOCK_MS, import_driver
from aegis_cluster.cdc.postgres.stamps import CatalogFingerprint
from aegis_cluster.cdc.postgres.writes import WITH_GENERATED, BlockedTable, blocked_tables

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.basis import CapturedTable, Name
    from aegis_cluster.cdc.postgres.connection import RunQuery

PUBLISH_MS: Final = 3_000
"""The lock timeout for creating the publication, in ms. The locks block neither readers nor
writers. The server's own vacuum, which may take hours, releases a table after a second."""
_MARK: Final = "aegis: "
"""The start of the publication's comment."""
_SAVED: Final = list[tuple[str, str, int, tuple[str, ...], tuple[str | None, ...]]]
_STAMPED: Final = -1
"""Replaces the id in a row of the comment that has a table's stamp in the place of its key. Earlier
releases pass over it, because the table's own row follows."""
_ADOPTED: Final = -2
"""Replaces the id in a row with the comment that an administrator's publication had."""
_CREATED: Final = "Created by an Aegis connector."
"""The comment until the first one with tables."""
_GENERATED: Final = "(publish_generated_columns = stored)"
_OPERATIONS: Final = ("insert", "update", "delete", "truncate")
_KNOWN: Final = frozenset({
    "oid", "pubname", "pubowner", "puballtables", "pubviaroot", "pubgencols",
    *(f"pub{operation}" for operation in _OPERATIONS),
})  # fmt: skip
_TABLES: Final = """
SELECT t.schemaname, t.tablename, c.oid, c.relkind, to_jsonb(t),
    to_jsonb(r) ->> 'prattrs' IS NOT NULL
FROM pg_publication_tables t JOIN pg_publication p USING (pubname)
    JOIN pg_namespace n ON n.nspname = t.schemaname
    JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
    LEFT JOIN pg_publication_rel r ON r.prpubid = p.oid AND r.prrelid = c.oid
WHERE t.pubname = %s ORDER BY 1, 2
"""
"""Rows are selected as JSON, since each version of the server has other columns."""
log = logging.getLogger(__name__)


class PublishedPart(NamedTuple):
    """The part of a table that a publication sends.

    columns: None: the server does not say.
    has_list: whether an administrator has chosen them.
    rows: a condition in SQL; None: all rows.
    """

    columns: Sequence[str] | None = None
    has_list: bool = False
    rows: str | None = None

    @property
    def is_narrowed(self) -> bool:
        """Whether it sends only some columns or rows."""
        return self.has_list or self.rows is not None


class Publication:
    """The publication of one slot."""

    def __init__(self, ask: RunQuery, slot: str) -> None:
        self.tables: dict[Name, int] = {}
        """The published tables that are not left out, with their ids."""
        self._published: dict[Name, int] = {}
        self.sent: dict[int, PublishedPart] = {}
        """The part of each table that the publication sends, by id."""
        self._roots: list[str] = []
        """Partitioned tables under whose names it sends the changes of partitions."""
        self.left_out: set[int] = set()
        """The ids of tables that are published although they are not to be captured."""
        self.saved: dict[Name, TableVersion] = {}
        """The tables in the comment."""
        self.original_comment: str | None = None
        """The comment with which a connector has found it; None: a connector has created it."""
        self.comment = ""
        self.sends_generated = False
        """Whether it sends stored generated columns."""
        self.version = int(ask("SHOW server_version_num")[0][0]) // 10_000
        self._ask = ask
        self.slot = slot
        self.quoted = quoted(slot)

    def number(self) -> int | None:
        """Return the publication's id, which changes if it is dropped and created again, or None if
        there is none."""
        rows = self._ask("SELECT oid FROM pg_publication WHERE pubname = %s", self.slot)
        return int(rows[0][0]) if rows else None

    def create(self, tables: Collection[CapturedTable]) -> None:
        """Create the publication with these tables."""
        listed = ", ".join(f"ONLY {table.quoted}" for table in tables)
        options = f" WITH {_GENERATED}" if any(table.needs_generated for table in tables) else ""
        self._ask(f"SET lock_timeout = {PUBLISH_MS}")
        self._ask(
            f"CREATE PUBLICATION {self.quoted} {listed and f'FOR TABLE {listed}'}{options};"
            f" COMMENT ON PUBLICATION {self.quoted} IS '{_CREATED}'"
        )
        self.original_comment = None
        self._ask(f"SET lock_timeout = {LOCK_MS}")

    def refresh(self) -> None:
        """Read which tables are published, and what of them."""
        if self.version >= WITH_GENERATED:
            sending = "SELECT FROM pg_publication WHERE pubname = %s AND pubgencols = 's'"
            self.sends_generated = bool(self._ask(sending, self.slot))
        rows = self._ask(_TABLES, self.slot)
        self._roots = [f"{schema}.{table}" for schema, table, _, kind, *_ in rows if kind == "p"]
        self._published = {(schema, table): oid for schema, table, oid, *_ in rows}
        self.tables = {
            name: oid for name, oid in self._published.items() if oid not in self.left_out
        }
        self.sent = {
            oid: PublishedPart(listed.get("attnames"), has_list, listed.get("rowfilter"))
            for _, _, oid, _, listed, has_list in rows
        }

    def objection(self) -> str | None:
        """Return why a feed of this publication would differ from its tables, or None."""
        rows = self._ask("SELECT to_jsonb(p) FROM pg_publication p WHERE pubname = %s", self.slot)
        if not rows:
            return None
        ((settings,),) = rows
        alter = f"ALTER PUBLICATION {self.quoted} SET"
        if unsent := [name for name in _OPERATIONS if not settings[f"pub{name}"]]:
            return (
                f"The publication {self.slot} does not publish {', '.join(unsent)}. Run {alter}"
                f" (publish = '{', '.join(_OPERATIONS)}'). To leave operations out of the feed, use"
                " `operations` in a table's settings."
            )
        if self._roots:
            return (
                f"The publication {self.slot} sends the partitions of {self._roots[0]} under that"
                f" name, but they are captured under their own. Run {alter}"
                " (publish_via_partition_root = false)."
            )
        if unknown := [name for name, value in settings.items() if value and name not in _KNOWN]:
            return (
                f"The publication {self.slot} has the setting {unknown[0]} (pg_publication), whose"
                " effect is not known here. Switch it off."
            )
        return None

    def add(self, table: CapturedTable) -> bool:
        """Publish one more table. Returns False if that has to be tried again later."""
        if table.needs_generated and not self.sends_generated and not self.send_generated():
            return False
        return self._alter(f"ADD TABLE ONLY {table.quoted}")

    def drop(self, table: str) -> bool:
        """Take a table out, by its name in SQL. Returns False if that has failed."""
        return self._alter(f"DROP TABLE ONLY {table}")

    def send_generated(self) -> bool:
        """Send stored generated columns, unless an administrator has decided what is sent."""
        return self.original_comment is None and self._alter(f"SET {_GENERATED}")

    def blocked(self) -> list[BlockedTable]:
        """Return the tables whose updates and deletes fail because they are published."""
        return blocked_tables(self._ask, self.slot, self.version)

    def repair(self) -> list[BlockedTable]:
        """Let the application write again. Returns the tables for which that has not succeeded."""
        left = []
        for table in self.blocked():
            if table.cause == "stored" and self.send_generated():
                log.warning("%s The publication now sends generated columns.", table.problem)
            elif table.can_leave and self.drop(table.name):
                log.warning("%s It is not captured any more, so they work again.", table.problem)
            else:
                left.append(table)
        return left

    def keep(self, tables: Collection[Name]) -> None:
        """Publish only these tables: PostgreSQL refuses updates of a published table that has lost
        its key. Call `refresh` before."""
        left_out = set()
        self.tables = {name: oid for name, oid in self._published.items() if name in tables}
        for name in sorted(self._published.keys() - tables):
            oid = self._published[name]
            # The connector would add it again without the administrator's limits.
            is_kept = self.sent[oid].is_narrowed
            if is_kept or not self.drop(".".join(map(quoted, name))):
                # This lasts until a later attempt, or for good in a publication of all tables.
                left_out.add(oid)
        self.left_out = left_out

    def _alter(self, what: str) -> bool:
        """Change the publication. Returns False if the table is locked, was dropped, has another
        owner, or if somebody else has made this change."""
        errors = import_driver().errors
        try:
            self._ask(f"ALTER PUBLICATION {self.quoted} {what}")
        except (
            errors.LockNotAvailable,
            errors.InsufficientPrivilege,
            errors.UndefinedTable,
            errors.UndefinedObject,
            errors.DuplicateObject,
            errors.InvalidSchemaName,
            errors.ObjectNotInPrerequisiteState,  # the publication is for all tables
        ):
            return False
        return True

    def load(self) -> bool:
        """Read the comment into `saved`. Returns False if the feed was not filled by this
        publication."""
        comments = self._ask(
            "SELECT obj_description(oid, 'pg_publication') FROM pg_publication WHERE pubname = %s",
            self.slot,
        )
        text = (comments[0][0] if comments else None) or ""
        is_ours = text.startswith(_MARK)
        rows = msgspec.json.decode(text.removeprefix(_MARK), type=_SAVED) if is_ours else []
        self.comment = text
        if is_ours:
            self.original_comment = next(
                (key[0] for _, _, oid, key, _ in rows if oid == _ADOPTED), None
            )
        else:
            self.original_comment = text if comments and text != _CREATED else None
        stamps = {
            (schema, table): msgspec.json.decode(key[0], type=CatalogFingerprint)
            for schema, table, oid, key, _ in rows
            if oid == _STAMPED
        }
        self.saved = {
            (schema, table): TableVersion(oid, key, columns, stamps.get((schema, table)))
            for schema, table, oid, key, columns in rows
        }
        return is_ours

    def save(self, basis: Mapping[Name, TableVersion]) -> None:
        """Write the comment."""
        self.saved = dict(basis)
        rows: list[tuple[object, ...]] = []
        if self.original_comment is not None and basis:
            rows.append((*min(basis), _ADOPTED, [self.original_comment], []))
        for name, (oid, key, columns, stamp) in sorted(basis.items()):
            if stamp is not None:
                rows.append((*name, _STAMPED, [msgspec.json.encode(stamp).decode()], []))
            rows.append((*name, oid, key, columns))
        text = _MARK + json.dumps(rows, ensure_ascii=False)
        self._ask(f"COMMENT ON PUBLICATION {self.quoted} IS %s", text)
