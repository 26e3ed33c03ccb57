"""Puts the result of a rebuild in the place of a projection's tables in PostgreSQL.

`create` and `drop` are the projection's methods that make and remove its tables.

Three descriptions decide: what the last `create` has made (the *layout*, which the database
stores), what the new `create` makes, and what is there now. If the tables have all that the
revision has changed, they stay, and only their rows change. Otherwise they are replaced, and get
back what others have attached to them or changed.

The rule it protects: a rebuild changes only rows, and what the revision (the new version of the
projection) itself has changed. If that is impossible, it raises `CannotPreserve`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from aegis_cluster.databases.catalog import (
    RELATIONS,
    CannotPreserve,
    Catalog,
    CreationOrder,
    DefinitionPart,
    Execute,
    Key,
    Object,
    label,
)
from aegis_cluster.databases.errors import error_line, is_driver_error, is_unavailable, sqlstate_of
from aegis_cluster.event.projections.refill import refill

type Layout = dict[Key, str]
"""The digest of each part."""
_IMPLICIT: Final = ""
_UNKNOWN: Final = "?"
_HAS_DEPENDENTS: Final = "2BP01"
WRITTEN_TABLES_SQL: Final = (
    "SELECT relation FROM pg_locks WHERE pid = pg_backend_pid()"
    " AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock')"
)
_NEXT_OBJECT: Final = (
    "SELECT replace(replace(o.type, ' object', ''), 'composite ', ''), o.identity"
    " FROM pg_depend d, pg_identify_object(d.classid, d.objid, 0) o"
    " WHERE d.refclassid = 'pg_namespace'::regclass AND d.refobjid = %s::regnamespace"
    " ORDER BY o.type <> 'extension', o.type <> 'table', d.objid LIMIT 1"
)
"""Extensions and tables come first, because they take their own objects with them."""
_DEFAULT_GRANTS: Final = """
SELECT format('GRANT %%s ON %%s %%s TO %%s%%s', privilege_type, word, name,
    CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END,
    CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
FROM (SELECT tableoid, oid, oid::regclass::text, relowner, relnamespace,
        CASE relkind WHEN 'S' THEN 'S' ELSE 'r' END,
        CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END FROM pg_class WHERE relkind <> 'c'
    UNION ALL SELECT tableoid, oid, oid::regprocedure::text, proowner, pronamespace, 'f', 'ROUTINE'
        FROM pg_proc
    UNION ALL SELECT tableoid, oid, oid::regtype::text, typowner, typnamespace, 'T', 'TYPE'
        FROM pg_type
    ) AS o (catalog, id, name, owner, schema, class, word)
    JOIN pg_default_acl ON defaclrole = owner AND defaclnamespace IN (0, schema)
        AND defaclobjtype::text = class,
    aclexplode(defaclacl)
WHERE (catalog, id) = (%s, %s)
"""
_FOREIGN_KEYS: Final = """
SELECT format('ALTER TABLE %%s DROP CONSTRAINT %%I', conrelid::regclass, conname) FROM pg_constraint
WHERE confrelid = ANY (%s::oid[]) AND conparentid = 0
"""


def layout_of(parts: Mapping[Key, DefinitionPart]) -> Layout:
    # An implicit part follows from who has created the object.
    return {key: _IMPLICIT if part.is_implicit else part.digest for key, part in parts.items()}


def as_text(layout: Layout) -> str:
    return json.dumps([[*key, digest] for key, digest in layout.items()], separators=(",", ":"))


class Rebuild:
    """The work of one transaction, whose search path is the projection's own. All methods raise
    `CannotPreserve`, and the driver's errors.

    schemas: the live and the staging one.
    stored: the old layout, if there is one.
    """

    def __init__(
        self,
        execute: Execute,
        schemas: tuple[str, str],
        drop: Callable[[], None],
        stored: str | None,
        *,
        is_same_revision: bool,
    ) -> None:
        self._execute = execute
        self._catalog = Catalog(execute, *schemas)
        self._live_schema, self._staged_schema = schemas
        self._drop = drop
        self._is_same_revision = is_same_revision
        self._has_layout = stored is not None
        self._old: Layout = {
            (name, what): definition for name, what, definition in json.loads(stored or "[]")
        }
        self._there = self._catalog.named(self._catalog.objects())
        self._dropped: set[str] = set()
        """The objects that `drop` removes."""
        self._claimed: set[str] | None = None
        """The objects that `drop` removes, and the tables that it empties; None if that could not
        be tried."""

    def switch(self, *, is_rehearsal: bool) -> Layout:
        """Give the live schema the staged tables or their rows. Returns the new layout."""
        staged = self._catalog.named(self._catalog.objects(self._staged_schema))
        new = self._catalog.parts(staged.values())
        self._try_drop()
        live = self._read_parts(staged)
        self._refuse_foreign(new, live)
        if not self._has_layout:
            self._old = self._guessed(new, live)
        if self._fits(new, live):
            refill(self._execute, self._staged_schema, self._live_schema, is_rehearsal=is_rehearsal)
            self._execute(f"DROP SCHEMA {self._staged_schema} CASCADE")
            return layout_of(new)
        self._clear([self._there[name] for name in staged if name in self._there])
        while found := self._execute(_NEXT_OBJECT, [self._staged_schema]).fetchone():
            self._execute(f"ALTER {found[0]} {found[1]} SET SCHEMA {self._live_schema}")
        self._execute(f"DROP SCHEMA {self._staged_schema}")
        self._carry_over(staged, new, live, checks_rows=not is_rehearsal)
        return layout_of(new)

    def in_place(self, create: Callable[[], None]) -> Layout:
        """Call `drop` and `create`. Returns the new layout."""
        self._try_drop()
        live = self._read_parts(())
        self._clear([])
        before = {*self._catalog.objects()}
        create()
        created = self._catalog.named(
            item for item in self._catalog.objects() if item not in before
        )
        new = self._catalog.parts(created.values())
        if not self._has_layout:
            self._old = self._guessed(new, live)
        self._carry_over(created, new, live, checks_rows=True)
        kept = {
            key: definition
            for key, definition in self._old.items()
            if self._there.get(key[0]) in before
        }
        return kept | layout_of(new)

    # ---- what there is

    def _try_drop(self) -> None:
        """Learn from `drop` which tables the projection takes for its own."""
        with suppress(CannotPreserve, NotImplementedError), rolled_back(self._execute):
            self._drop()
            left = {*self._catalog.objects()}
            # An object is the oid of its catalog and its own.
            written = {(RELATIONS, oid) for (oid,) in self._execute(WRITTEN_TABLES_SQL).fetchall()}
            self._dropped = {name for name, item in self._there.items() if item not in left}
            self._claimed = self._dropped | {
                n for n, item in self._there.items() if item in written
            }

    def _read_parts(self, new: Collection[str]) -> dict[Key, DefinitionPart]:
        """Return the parts of the projection's objects, and of the views on them."""
        names = {*new, *(name for name, _ in self._old)}
        names |= {name for name in self._dropped if name.startswith(("table ", "sequence "))}
        self._own = [item for name, item in self._there.items() if name in names]
        self._views = self._catalog.views_on(self._own)
        return self._catalog.parts([*self._own, *self._views])

    def _guessed(
        self, new: Mapping[Key, DefinitionPart], live: Mapping[Key, DefinitionPart]
    ) -> Layout:
        """Releases up to 0.4 store no layout. What is as old as its table came from `create`."""
        old = layout_of(new)
        if self._is_same_revision:
            return old
        tables = (key for key in live if key[0].startswith("table ") and not key[1])
        births = {live[key].changed_by_xid for key in tables} - {None}
        for key in {*new, *live}:
            if key not in live:
                if new[key].step != CreationOrder.GRANT or (key[0], "") not in live:
                    del old[key]
            elif live[key].changed_by_xid in births:
                old[key] = live[key].digest
            elif key in new and not new[key].is_implicit:
                old[key] = _UNKNOWN if live[key].changed_by_xid else live[key].digest
        for name, what in [key for key in old if key[1].startswith("column ")]:
            for detail in ("default", "NOT NULL"):
                if (key := (name, f"{detail} of {what.removeprefix('column ')}")) in live:
                    old[key] = live[key].digest if key in new or (name, what) not in new else ""
        return old

    def _refuse_foreign(
        self, new: Mapping[Key, DefinitionPart], live: Mapping[Key, DefinitionPart]
    ) -> None:
        """Refuse to overwrite a table or view that only has the same name as a new one."""
        if not self._has_layout and self._claimed is None:
            return
        for name in (name for name, what in new if not what and (name, "") in live):
            kind, _, identity = name.partition(" ")
            if (name, "") in self._old or name in (self._claimed or ()):
                continue
            is_other = kind.endswith("view") and new[name, ""].digest != live[name, ""].digest
            if is_other or (
                kind == "table" and self._execute(f"TABLE {identity} LIMIT 1").rowcount
            ):
                raise CannotPreserve(
                    f"the {name} exists, and is not the projection's, since `drop` leaves it"
                )

    def _is_revised(self, key: Key, new: Mapping[Key, DefinitionPart]) -> bool:
        """Whether the new `create` differs from the old one in a part."""
        is_adopted = (key[0], "") not in self._old and key[0] in (self._claimed or ())
        if (is_adopted and self._has_layout) or self._old.get(key) == _IMPLICIT:
            return False
        return not (key in new and new[key].is_implicit) and self._old.get(key) != _digest(new, key)

    def _fits(self, new: Mapping[Key, DefinitionPart], live: Mapping[Key, DefinitionPart]) -> bool:
        """Whether the live objects have all that the new revision needs."""
        names = {name for name, _ in new}
        for name in {name for name, what in live if not what} - names:
            is_own = (name, "") in self._old or name.startswith("table ")
            is_dropped = name in self._dropped or (
                self._claimed is None and name.startswith("table ")
            )
            if is_own and is_dropped and not self._is_partition(name):
                return False
        for key in {*new, *self._old}:
            is_needed = key in new and new[key].step <= CreationOrder.OBJECT
            differs = _digest(live, key) != _digest(new, key)
            if (is_needed and key not in live) or (
                key[0] in names and differs and self._is_revised(key, new)
            ):
                return False
        for name in names:  # an INSERT need not name its columns
            old, wanted, there = (_columns(of, name) for of in (self._old, new, live))
            if old and old != wanted and [column for column in there if column in wanted] != wanted:
                return False
        return True

    def _is_partition(self, name: str) -> bool:
        """A table that inherits from another counts as one."""
        query = f"SELECT FROM pg_inherits WHERE ({RELATIONS}, inhrelid) = (%s, %s)"
        return bool(self._execute(query, self._there[name]).rowcount)

    # ---- replacing objects

    def _clear(self, in_the_way: list[Object]) -> None:
        """Call `drop`, and remove what it leaves of these objects."""

        def clear() -> None:
            self._drop()
            self._catalog.drop(sorted(in_the_way, key=self._rank))

        self._partitions = [*filter(self._is_partition, self._dropped)]
        self._execute("SAVEPOINT aegis_clear")
        try:
            clear()
        except Exception as error:
            if sqlstate_of(error) != _HAS_DEPENDENTS:
                raise
            self._execute("ROLLBACK TO aegis_clear")
            self._catalog.drop(self._views)
            tables = [oid for catalog, oid in self._own if catalog == RELATIONS]
            for (statement,) in self._execute(_FOREIGN_KEYS, [tables]).fetchall():
                self._execute(statement)
            clear()

    def _rank(self, given: Object) -> tuple[int, int]:
        """Views are dropped first, then tables with their sequences, and then the rest."""
        (name,) = (name for name, item in self._there.items() if item == given)
        return 2 if "view " in name[:18] else name.startswith("table "), given[1]

    def _carry_over(
        self,
        created: Mapping[str, Object],
        new: Mapping[Key, DefinitionPart],
        live: Mapping[Key, DefinitionPart],
        *,
        checks_rows: bool,
    ) -> None:
        left = self._catalog.named(self._there.values()).keys()
        views = {name for name, item in self._there.items() if item in self._views}
        others = left | (views - {name for name, _ in self._old})
        wanted = {
            key: definition
            for key, definition in live.items()
            if key[0] in others and key[0] not in created
        }
        for key in dict.fromkeys([*live, *new]):
            if (
                key[0] in created
                and (key[0], "") in live
                and (part := self._merged(key, new, live))
            ):
                wanted[key] = part
        for name in self._partitions:
            if checks_rows and name not in created and (name, "") not in self._old:
                raise CannotPreserve(
                    f"the {name} is a partition that the projection does not create"
                )
        self._welcome([item for name, item in created.items() if (name, "") not in live], live)
        self._catalog.restore(wanted, checks_rows=checks_rows)

    def _merged(
        self, key: Key, new: Mapping[Key, DefinitionPart], live: Mapping[Key, DefinitionPart]
    ) -> DefinitionPart | None:
        """Return a part as the revision has changed it, and otherwise as it is now."""
        is_column = (new.get(key) or live[key]).step == CreationOrder.COLUMN
        if is_column and key not in new and key not in self._old:
            raise CannotPreserve(f"{label(key)} is not the projection's, and would lose its values")
        if not self._is_revised(key, new):
            return live.get(key) or (new[key] if is_column else None)
        if key in live and live[key].digest not in (self._old.get(key), _digest(new, key)):
            if self._old.get(key) == _UNKNOWN:
                raise CannotPreserve(
                    f"{label(key)} differs from `create`, and an earlier release has not noted"
                    " which of the two has changed"
                )
            raise CannotPreserve(f"{label(key)} was changed both in the database and in `create`")
        return new.get(key)

    def _welcome(self, objects: list[Object], live: Mapping[Key, DefinitionPart]) -> None:
        """Give objects that are new in this revision the old tables' owner, with the privileges
        that the owner's new objects get in this schema."""
        owners = {
            str(part.create_sql).rpartition(" OWNER TO ")[2]
            for (name, what), part in live.items()
            if what == "owner" and name.startswith("table ")
        }
        if len(owners) == 1:
            for part in self._catalog.parts(objects).values():
                alter, _, owner = str(part.create_sql).rpartition(" OWNER TO ")
                if part.step == CreationOrder.OWNER and owner not in owners:
                    self._execute(f"{alter} OWNER TO {min(owners)}")
        for given in objects:
            for (grant,) in self._execute(_DEFAULT_GRANTS, given).fetchall():
                self._execute(grant)


@contextmanager
def rolled_back(execute: Execute) -> Iterator[None]:
    """Undo all that a block does. A refusal of the database is raised as `CannotPreserve`."""
    execute("SAVEPOINT aegis_trial")
    try:
        with as_lost():
            yield
    except CannotPreserve, NotImplementedError:
        execute("ROLLBACK TO aegis_trial; RELEASE aegis_trial")
        raise
    execute("ROLLBACK TO aegis_trial; RELEASE aegis_trial")


@contextmanager
def as_lost() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if is_unavailable(error) or not is_driver_error(error):
            raise
        raise CannotPreserve(error_line(error)) from error


def _digest(parts: Mapping[Key, DefinitionPart], key: Key) -> str | None:
    return parts[key].digest if key in parts else None


def _columns(keys: Collection[Key], table: str) -> list[str]:
    return [what for name, what in keys if name == table and what.startswith("column ")]
