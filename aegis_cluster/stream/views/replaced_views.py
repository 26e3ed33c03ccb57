"""Keeps the definitions of replaced materialized views in their own database.

A record is written in the same transactions as the relations that it describes, so the two agree
after any crash, and in any backup.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.databases.address import Address, quoted
from aegis_cluster.databases.postgres import Postgres
from aegis_cluster.schemas.catalog import POSTGRES
from aegis_cluster.stream.views.definitions import ViewDefinition, ViewName, mentioned

if TYPE_CHECKING:
    from aegis_cluster.databases.catalog import Execute
    from aegis_cluster.stream.views.dialects.session import SourceSession

SCHEMA: Final = "aegis_views"
"""Has the records, the offsets of the tables' writers, and each table while it is loaded."""
_TABLE: Final = f"{SCHEMA}.aegis_replaced_views"
_CREATE: Final = f"""
CREATE TABLE {_TABLE} (schema text, name text PRIMARY KEY, record text NOT NULL);
GRANT USAGE ON SCHEMA {SCHEMA} TO PUBLIC; GRANT SELECT ON {_TABLE} TO PUBLIC
"""
"""Everybody may read the definitions, as in `pg_matviews`."""
_RELATION: Final = """
SELECT c.oid, relkind, nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
"""


class ReplacedView(NamedTuple):
    """A materialized view that an application has replaced, or has begun to.

    comments: the statements for those of the view and its columns; None before the replacement.
    """

    application_id: str
    definition: ViewDefinition
    comments: tuple[str, ...] | None = None

    @property
    def name(self) -> ViewName:
        return self.definition.name


class Relation(NamedTuple):
    """A table or a view.

    kind: as in `pg_class`.
    """

    oid: int
    kind: str
    name: ViewName


def qualified(name: ViewName) -> str:
    return f"{quoted(name.schema)}.{quoted(name.name)}"


@contextmanager
def transaction(address: str, *, writes: bool) -> Iterator[Execute]:
    """Connect for one transaction. Raises `SourceError`, `SourceUnavailable`."""
    with (
        closing(Postgres(Address(address, True), "aegis view", {})) as database,
        database.translating_errors(),
        database.transaction(writes=writes),
    ):
        yield database.execute


def find_relation(execute: Execute, name: ViewName | str) -> Relation | None:
    """Return a relation. A text is a name in SQL, which the search path may complete."""
    if isinstance(name, str):
        row = execute(f"{_RELATION} WHERE c.oid = to_regclass(%s)", [name]).fetchone()
    else:
        row = execute(f"{_RELATION} WHERE nspname = %s AND relname = %s", [*name]).fetchone()
    return Relation(row[0], row[1], ViewName(*row[2:])) if row else None


def _has_table(execute: Execute) -> bool:
    return find_relation(execute, ViewName(*_TABLE.split("."))) is not None


def read(execute: Execute) -> dict[ViewName, ReplacedView]:
    rows = execute(f"SELECT record FROM {_TABLE} ORDER BY name") if _has_table(execute) else ()
    records = (msgspec.json.decode(text, type=ReplacedView) for (text,) in rows)
    return {record.name: record for record in records}


def write(execute: Execute, record: ReplacedView) -> None:
    if not _has_table(execute):
        # IF NOT EXISTS would need the privilege to create a schema, even if it exists.
        if execute("SELECT to_regnamespace(%s)", [SCHEMA]).fetchone() == (None,):
            execute(f"CREATE SCHEMA {SCHEMA}")
        execute(_CREATE)
    execute(
        f"INSERT INTO {_TABLE} VALUES (%s, %s, %s)"
        " ON CONFLICT (name) DO UPDATE SET record = excluded.record",
        [*record.name, msgspec.json.encode(record).decode()],
    )


def delete(execute: Execute, name: ViewName) -> None:
    """Delete a record. The last one takes the table with it, and the schema if that is empty."""
    execute(f"DELETE FROM {_TABLE} WHERE name = %s", [name.name])
    if read(execute):
        return
    execute(f"DROP TABLE {_TABLE}")
    users = (
        "SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass"
        " AND refobjid = %s::regnamespace"
    )
    if not execute(users, [SCHEMA]).rowcount:
        execute(f"DROP SCHEMA {SCHEMA}")


def definitions(address: str, session: SourceSession, names: Sequence[str]) -> list[ViewDefinition]:
    """Do what `session.definitions` does, as if no view were replaced."""
    with transaction(address, writes=False) as execute:
        if not (records := read(execute)):
            return session.definitions(names)

        def look_up(name: ViewName) -> list[ViewDefinition]:
            relation = find_relation(execute, name)
            if relation is not None and relation.kind in "vm":
                return session.definitions([qualified(name)])
            return [records[name].definition] if name in records else []

        wanted = [_resolved(execute, name, records) for name in names]
        found: dict[ViewName, ViewDefinition] = {}
        for given, name in zip(names, wanted, strict=True):
            views = (name and look_up(name)) or session.definitions([given])  # which raises
            found |= {view.name: view for view in views}
        for view in (ahead := [*found.values()]):
            for name in mentioned(view.query, POSTGRES):
                if name.schema and name not in found:
                    ahead += (views := look_up(name))
                    found |= {each.name: each for each in views}
    return [replace(view, is_materialized=name in wanted) for name, view in found.items()]


def _resolved(
    execute: Execute, name: str, records: dict[ViewName, ReplacedView]
) -> ViewName | None:
    """Return the full name of a relation, or of a replaced view whose table was dropped."""
    if relation := find_relation(execute, name):
        return relation.name
    (parts,) = execute("SELECT parse_ident(%s)", [name]).fetchone()
    return next((known for known in records if [*known][-len(parts) :] == parts), None)
