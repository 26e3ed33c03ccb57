"""Reads which tables of a PostgreSQL database can be captured, with their columns and keys."""

from __future__ import annotations

import logging
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.names import Tables, table_hint
from aegis_cluster.cdc.postgres.rows import TableRows
from aegis_cluster.cdc.postgres.types import TypeTable
from aegis_cluster.errors import SourceError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

    from aegis_cluster.cdc.postgres.connection import Ask
    from aegis_cluster.cdc.table_choice import TableChoice

log = logging.getLogger(__name__)

_KEY_OF: Final = (
    "FROM pg_index i, unnest(i.indkey) WITH ORDINALITY AS k (attnum, place), pg_attribute a WHERE"
    " i.indrelid = c.oid AND a.attrelid = c.oid AND a.attnum = k.attnum AND k.place <="
    " i.indnkeyatts AND CASE c.relreplident WHEN 'i' THEN i.indisreplident ELSE i.indisprimary END"
    " AND i.indimmediate AND NOT EXISTS (SELECT 1 FROM pg_attribute g WHERE g.attrelid = c.oid AND"
    " g.attnum = ANY (i.indkey) AND g.attgenerated <> '') ORDER BY k.place"
)
"""Selects the key columns of table `c`. There are none if the stream would not have all of them, or
if two rows may temporarily have the same key (DEFERRABLE)."""
_COLUMNS_OF: Final = (
    "ARRAY(SELECT CASE WHEN NOT a.attisdropped AND a.attgenerated = '' AND {} THEN a.attname::text"
    " END FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0 ORDER BY a.attnum)"
)
"""Selects the columns of table `c` that meet a condition, by their numbers; NULL for the others."""
_IS_FILLED: Final = "(a.atthasdef OR a.atthasmissing OR a.attidentity <> '')"
_TABLES: Final = (
    "SELECT n.nspname, c.relname, c.relreplident, c.oid, quote_ident(n.nspname) || '.' ||"
    " quote_ident(c.relname), pg_has_role(c.relowner, 'USAGE'), row_security_active(c.oid),"
    f" ARRAY(SELECT a.attname::text {_KEY_OF}), {_COLUMNS_OF.format('true')},"
    f" {_COLUMNS_OF.format(_IS_FILLED)}"
    " FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.relkind = 'r' AND"
    " c.relpersistence = 'p' AND n.nspname NOT IN ('pg_catalog', 'information_schema') AND"
    " n.nspname NOT LIKE 'pg\\_%%' ORDER BY 1, 2"
)
_NO_TABLE: Final = (
    "no table that can be captured: the connector's user has to own the tables and see all their"
    " rows, and each needs a primary key or REPLICA IDENTITY FULL"
)
HIDDEN: Final = (
    "has row security, which may hide rows from the connector's user. Let him see all (ALTER ROLE …"
    " BYPASSRLS)."
)
GONE: Final = "\0"
"""The prefix that marks the name of a dropped column. No name contains this character."""
_OWN_TYPES: Final = 16_384
"""The lowest id of a type that a database defines."""

Name = tuple[str, str]
"""A table's schema and name."""


class Basis(NamedTuple):
    """The version of a table that a feed's rows match. If it changes, the rows may have to be read
    again.

    oid: the table's id, which it keeps when it is renamed. key: the columns of its key, in order.
    columns: all columns, by their numbers. A dropped column is None, or `GONE` and its name if the
    feed's rows may still have it. If the last one is `GONE` alone, rows may have values under names
    that are not listed.
    """

    oid: int
    key: tuple[str, ...]
    columns: tuple[str | None, ...] = ()

    def _present(self) -> list[str | None]:
        """Return the current columns, by their numbers; None for dropped ones."""
        return [None if name is None or name.startswith(GONE) else name for name in self.columns]

    @property
    def named(self) -> list[str]:
        """The names of the current columns."""
        return [name for name in self._present() if name is not None]

    @property
    def past(self) -> set[str]:
        """The names of the current columns and of known dropped ones."""
        return {name.removeprefix(GONE) for name in self.columns if name is not None}

    @property
    def is_unsure(self) -> bool:
        """Whether rows may have values under names that are not listed."""
        return self.columns[-1:] == (GONE,)

    def unsure(self) -> Basis:
        """Return the same basis, marked as unsure."""
        return self if self.is_unsure else self._replace(columns=(*self.columns, GONE))

    def after(self, have: Basis) -> Basis:
        """Return this basis for rows that were read with an older one."""
        past = (name if name is None else GONE + name.removeprefix(GONE) for name in have.columns)
        columns = zip_longest(self.columns, past)
        return self._replace(columns=tuple(now or before for now, before in columns))

    def had(self, columns: Sequence[str], now: Basis) -> bool:
        """Whether these were the columns at some time between this basis and a later one, if no
        column was renamed meanwhile. Columns get rising numbers. So when a column existed, all
        earlier ones that exist now did too."""
        both = zip_longest(now._present(), self._present())
        known = [(one or other, one is not None) for one, other in both]
        while known and known[-1][0] not in columns:
            known.pop()
        return [name for name, is_there in known if is_there or name in columns] == [*columns]

    def is_void(self, now: Basis) -> bool:
        """Whether the table was created again or has another key, so that the feed's rows are
        void."""
        return (self.oid, self.key) != (now.oid, now.key)


OUTDATED: Final = Basis(0, ())
"""The basis of a table that exists and is no longer captured."""


class Table(NamedTuple):
    """A table that can be captured. quoted: its name in SQL. filled: columns that have a value in
    rows that are older than the column."""

    quoted: str
    basis: Basis
    filled: frozenset[str]

    def still_fits(self, have: Basis) -> bool:
        """Whether the feed's rows, which match an older basis, are still right.

        The stream does not show that a column was renamed, or added with a value. A new column may
        also have the name of a dropped one, whose values the feed still has.
        """
        known, now = len(have.columns), self.basis.columns
        past = have.past
        return not (have.is_void(self.basis) or have.is_unsure) and not any(
            name not in (None, have.columns[place])
            if place < known
            else name in self.filled or name in past or (name and None in now[known:place])
            for place, name in enumerate(now)
        )


class Catalogue:
    """Reads PostgreSQL's catalogue for the tables of one database."""

    def __init__(self, ask: Ask, database: str, feed: str, wanted: TableChoice) -> None:
        """wanted: the tables to capture."""
        self.there: dict[Name, Basis] = {}
        """All tables of the database, as last read."""
        self.present: set[Name] = set()
        """The tables to capture that exist, even if they cannot be captured."""
        self._ask, self.database, self._feed, self._wanted = ask, database, feed, wanted
        self._warned: set[str] = set()
        self._types = TypeTable()
        self._known_types: set[int] = set()

    def look(self, published: Container[Name]) -> dict[Name, Table]:
        """Read the list of tables, and return the wanted ones that can be captured."""
        tables: dict[Name, Table] = {}
        self.there, self.present = {}, set()
        for row in self._ask(_TABLES):
            schema, table, identity, oid, quoted, is_ours, is_hidden, key, columns, filled = row
            name = schema, table
            basis = self.there[name] = Basis(oid, tuple(key), tuple(columns))
            if not self.is_wanted(name):
                continue
            self.present.add(name)
            reason = None
            if not is_ours:
                reason = (
                    "is somebody else's, so it is not captured. To capture it, make its owner the"
                    " connector's user, or a role that he is in."
                )
            elif is_hidden and name not in published:
                reason = f"{HIDDEN} Until then it is not captured."
            elif identity == "n" or (identity != "f" and not key):
                reason = (
                    "has no primary key, or a DEFERRABLE one, so it is not captured: PostgreSQL"
                    f" would refuse updates of it. To capture it: ALTER TABLE {quoted} REPLICA"
                    " IDENTITY FULL."
                )
            else:
                tables[name] = Table(quoted, basis, frozenset(filled) - {None})
                if not key:
                    reason = (
                        "has no primary key; its changes have no key, so their order across"
                        " partitions is not kept."
                    )
            if reason is not None and quoted not in self._warned:
                self._warned.add(quoted)
                log.warning("Table %s of %s %s", quoted, self.database, reason)
        return tables

    def is_wanted(self, name: Name) -> bool:
        """Whether a table is to be captured."""
        return self._wanted.has(self.source(name), "public")

    def missing(self) -> list[str]:
        """Return the wanted tables that the database does not have."""
        present = {f"{schema}.{table}" for schema, table in self.there}
        present |= {table for schema, table in self.there if schema == "public"}
        return sorted(set(self._wanted.named) - present)

    def nothing(self, missing: Sequence[str]) -> SourceError:
        """Return the error for a database without a table to capture."""
        if not missing:
            return SourceError(f"The database {self.database} has {_NO_TABLE}.")
        which = f"no table {missing[0]!r}"
        if self._ask(
            "SELECT 1 FROM pg_class WHERE relkind = 'p' AND relname = %s",
            missing[0].rpartition(".")[2],
        ):
            which = f"partitions of {missing[0]!r}, which are captured by their own names"
        hint = table_hint(missing[0], self.there)
        return SourceError(f"The database {self.database} has {which}; {hint}")

    def since(self, before: Mapping[Name, Basis]) -> Tables:
        """Return the current tables, compared with earlier ones."""
        names = {basis.oid: name for name, basis in before.items()}
        return Tables(
            {self.source(name): basis.named for name, basis in self.there.items()},
            {self.source(name): [basis.named] for name, basis in before.items()},
            {
                self.source(name): self.source(names[basis.oid])
                for name, basis in self.there.items()
                if names.get(basis.oid, name) != name
            },
        )

    def source(self, name: Name) -> ChangeSource:
        """Return the `ChangeSource` of a table."""
        return ChangeSource(self.database, *name, "postgresql")

    # ---- one table

    def columns(self, oid: int) -> tuple[tuple[str, int], ...]:
        """Return the columns that the stream has, with their types. This excludes generated
        ones."""
        rows = self._ask(
            "SELECT attname, atttypid FROM pg_attribute WHERE attrelid = %s AND attnum > 0 AND NOT"
            " attisdropped AND attgenerated = '' ORDER BY attnum",
            oid,
        )
        return tuple((name, int(type_oid)) for name, type_oid in rows)

    def key(self, oid: int) -> tuple[tuple[str, str], ...]:
        """Return the columns that identify a row, each with its type's name."""
        rows = self._ask(
            "SELECT k.attname, k.kind FROM pg_class c, LATERAL (SELECT a.attname,"
            f" format_type(a.atttypid, a.atttypmod) AS kind {_KEY_OF}) k WHERE c.oid = %s",
            oid,
        )
        return tuple((name, kind) for name, kind in rows)

    def rows(
        self,
        name: Name,
        columns: Sequence[tuple[str, int]] = (),
        key: Sequence[str] = (),
        identity: Sequence[str] | None = None,
    ) -> TableRows:
        """Return the writer for a table's rows; see `TableRows`. identity: None: the key."""
        names = frozenset(key if identity is None else identity)
        return TableRows(self._feed, self.source(name), columns, key, names, self._reader)

    def _reader(self, oid: int) -> Callable[[str], Any]:
        """Return the parser of a type. Types that the database defines are looked up once."""
        if oid not in self._known_types and oid >= _OWN_TYPES:
            self._known_types.add(oid)
            for base, element, category, kind, name in self._ask(
                # An array whose elements are not separated by commas stays text.
                "SELECT typbasetype, CASE typdelim WHEN ',' THEN typelem ELSE 0 END, typcategory,"
                " typtype, format_type(oid, NULL) FROM pg_type WHERE oid = %s",
                oid,
            ):
                for other in filter(None, (base, element)):
                    self._reader(other)
                self._types.add(oid, base=base, element=element if category == "A" else 0)
                if kind in ("b", "c") and category != "A":
                    log.warning(
                        "The type %s of %s is unknown, so its values stay text.",
                        name,
                        self.database,
                    )
        return self._types.converter(oid)
