"""Puts a table in the place of a materialized view, and back, in one transaction each.

The successor is filled in the schema `SCHEMA`, and then moved. Locks are taken last, in the
readers' order, and are given up soon, so that no reader waits long or meets a deadlock.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from aegis_cluster.cdc.targets.target import OFFSETS
from aegis_cluster.databases.address import quoted
from aegis_cluster.databases.catalog import (
    RELATIONS,
    CannotPreserve,
    Catalog,
    CreationOrder,
    DefinitionPart,
    Execute,
    Key,
)
from aegis_cluster.databases.errors import sqlstate_of
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.stream.sinks.sql_types import GUESSED, OWN
from aegis_cluster.stream.sinks.table_checks import offsets_key
from aegis_cluster.stream.tables.specs import GENERATED_KEY
from aegis_cluster.stream.views import replaced_views
from aegis_cluster.stream.views.definitions import ViewName
from aegis_cluster.stream.views.replaced_views import (
    SCHEMA,
    Relation,
    ReplacedView,
    find_relation,
    qualified,
)

if TYPE_CHECKING:
    from aegis_cluster.stream.views.definitions import ViewDefinition

_LOCK_NOT_AVAILABLE: Final = "55P03"
_OF_BOTH_KINDS: Final = re.compile(
    r"owner|(grant of|index|option|options of|statistics|storage of|compression of) .*|clustering"
    r"|tablespace( of .*)?|comment on INDEX .*"
)
"""The parts that both a table and a materialized view can have."""
_KEY_PREFIX: Final = "aegis_key_"
_COLUMNS: Final = """
SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute
WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped
"""
_RIGHTS: Final = """
SELECT pg_has_role(relowner, 'USAGE'), has_schema_privilege(relowner, relnamespace, 'CREATE')
    OR current_setting('is_superuser')::bool
FROM pg_class WHERE oid = %s
"""
_MAY_CREATE: Final = """
SELECT coalesce(has_schema_privilege(to_regnamespace(%s), 'CREATE'),
    has_database_privilege(current_database(), 'CREATE'))
"""
_OLDER_SNAPSHOTS: Final = """
SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
    AND age(backend_xmin) > age(%s::text::xid8::xid)
"""


@contextmanager
def _explained(action: str) -> Iterator[None]:
    """Begin each error with "Cannot" and this action."""
    try:
        yield
    except SourceUnavailable as error:
        if sqlstate_of(error.__cause__ or error) != _LOCK_NOT_AVAILABLE:
            raise
        raise SourceUnavailable(f"Cannot {action} while a transaction uses it.") from error
    except (SourceError, CannotPreserve) as error:
        raise SourceError(f"Cannot {action}: {str(error).rstrip('.')}.") from error


@contextmanager
def _changing(address: str, application_id: str, action: str) -> Iterator[Execute]:
    """Open a transaction that excludes the application's writers, and other replacements."""
    with _explained(action), replaced_views.transaction(address, writes=True) as execute:
        lock = "SELECT pg_advisory_xact_lock(hashtext(%s))"
        execute(lock, [f"aegis cdc mirror sink:{application_id}"])
        execute(f"{lock}; SET LOCAL search_path = ''", [SCHEMA])
        yield execute


def _staged(name: ViewName) -> ViewName:
    return ViewName(SCHEMA, name.name)


def _title(name: ViewName) -> str:
    return f"the materialized view {name.schema}.{name.name}"


def _is_replacement(execute: Execute, relation: Relation, record: ReplacedView | None) -> bool:
    comment = execute("SELECT obj_description(%s, 'pg_class')", [relation.oid]).fetchone()
    return record is not None and relation.kind == "r" and comment == (OWN,)


# ---- replacing


def check(address: str, application_id: str, name: ViewName) -> None:
    """Raise `SourceError` if a view cannot be replaced. This only reads."""
    with (
        _explained(f"replace {_title(name)}"),
        replaced_views.transaction(address, writes=False) as execute,
    ):
        record = _own_record(execute, application_id, name)
        original = find_relation(execute, name)
        if original is not None and not _is_replacement(execute, original, record):
            _check_replaceable(execute, original)
        if execute(_MAY_CREATE, [SCHEMA]).fetchone() != (True,):
            raise CannotPreserve(
                f"the user of --into may not create the schema {SCHEMA}, or tables in it. Have an"
                f" administrator run CREATE SCHEMA {SCHEMA} AUTHORIZATION with that user's name"
            )


def prepare(
    address: str,
    application_id: str,
    view: ViewDefinition,
    key: Sequence[str],
    types: Mapping[str, str],
) -> bool:
    """Create the empty table for a view, unless it has one. Returns whether the view is still to
    be replaced. Raises `SourceError` if it cannot be, and `SourceUnavailable`.

    key: the columns of the view's key, if it has one.
    types: those of its columns, as a sink would declare them.
    """
    with _changing(address, application_id, f"replace {_title(view.name)}") as execute:
        record = _own_record(execute, application_id, view.name)
        original = find_relation(execute, view.name)
        if original is not None and _is_replacement(execute, original, record):
            return False
        if original is not None:
            _check_replaceable(execute, original)
        staged = _staged(view.name)
        if record and record.definition == view and find_relation(execute, staged):
            return True
        comments = record.comments if record and original is None else None
        replaced_views.write(execute, ReplacedView(application_id, view, comments))
        execute(f"DROP TABLE IF EXISTS {qualified(staged)}")
        _create_table(execute, view, original, key, types)
        if find_relation(execute, ViewName(SCHEMA, OFFSETS)):
            feed = offsets_key(view.name.name, application_id)
            execute(f"DELETE FROM {SCHEMA}.{OFFSETS} WHERE feed = %s", [feed])
        return True


def _own_record(execute: Execute, application_id: str, name: ViewName) -> ReplacedView | None:
    for record in replaced_views.read(execute).values():
        if record.name.name != name.name:
            continue
        if (record.application_id, record.name) != (application_id, name):
            raise CannotPreserve(
                f"the application {record.application_id} replaces {_title(record.name)}"
            )
        return record
    return None


def _check_replaceable(execute: Execute, original: Relation) -> None:
    if original.kind != "m":
        raise CannotPreserve("it is a plain view or a table; leave out --replace")
    catalog = Catalog(execute, "pg_catalog")
    relations = [(RELATIONS, original.oid), *catalog.views_on([(RELATIONS, original.oid)])]
    for (name, what), part in catalog.parts(relations).items():
        if part.create_sql is None:
            raise CannotPreserve(f"the {name} has a {what}; drop that, and create it again later")
    for name, (_, oid) in catalog.named(relations).items():
        is_owner, may_create = execute(_RIGHTS, [oid]).fetchone()
        if not is_owner:
            raise CannotPreserve(f"the user of --into must be a member of the owner of the {name}")
        if not may_create:
            raise CannotPreserve(f"the owner of the {name} needs CREATE on its schema")


def _create_table(
    execute: Execute,
    view: ViewDefinition,
    original: Relation | None,
    key: Sequence[str],
    types: Mapping[str, str],
) -> None:
    """Create a table that has the view's own types, and that a sink takes for its own."""
    staged = _staged(view.name)
    table = qualified(staged)
    if original is None:
        execute(f"CREATE TABLE {table} AS {view.query}\nWITH NO DATA")
    else:
        execute(f"CREATE TABLE {table} (LIKE {qualified(view.name)})")
    if not key:
        execute(f"ALTER TABLE {table} ADD {quoted(GENERATED_KEY)} text")
    columns = ", ".join(map(quoted, key or [GENERATED_KEY]))
    unique = f"CONSTRAINT {_KEY_PREFIX}{uuid4().hex} UNIQUE ({columns})"
    execute(f"ALTER TABLE {table} ADD {unique}, REPLICA IDENTITY FULL")
    _comment(execute, f"TABLE {table}", OWN)
    for column, kind in execute(_COLUMNS, [_oid(execute, staged)]).fetchall():
        if types.get(column, kind) == kind:  # a sink would turn an enum or a domain into text
            _comment(execute, f"COLUMN {table}.{quoted(column)}", GUESSED + kind)


def _comment(execute: Execute, subject: str, text: str) -> None:
    execute(f"COMMENT ON {subject.replace('%', '%%')} IS %s", [text])


def _oid(execute: Execute, name: ViewName) -> int:
    if (relation := find_relation(execute, name)) is None:
        raise CannotPreserve(f"{name.schema}.{name.name} was dropped; start again")
    return relation.oid


def next_transaction_id(address: str) -> str:
    with replaced_views.transaction(address, writes=False) as execute:
        return str(execute("SELECT pg_snapshot_xmax(pg_current_snapshot())::text").fetchone()[0])


def replace_view(address: str, application_id: str, view: ViewDefinition, loaded_at: str) -> None:
    """Give a loaded table the place of its view, unless it has that. Raises `SourceError`, and
    `SourceUnavailable` if it should be tried again.

    loaded_at: a `next_transaction_id` from after the load.
    """
    action = f"replace {_title(view.name)}"
    with _changing(address, application_id, action) as execute:
        if find_relation(execute, _staged(view.name)) is None:
            return
        # A snapshot from before the load would find the table empty.
        if row := execute(_OLDER_SNAPSHOTS, [loaded_at]).fetchone():
            raise SourceUnavailable(f"Cannot {action} while process {row[0]} has an old snapshot.")
        _create_indexes(execute, view.name)
    with _changing(address, application_id, action) as execute:
        if find_relation(execute, _staged(view.name)) is None:
            return
        if (original := find_relation(execute, view.name)) is None:
            execute(
                f"ALTER TABLE {qualified(_staged(view.name))} SET SCHEMA {quoted(view.name.schema)}"
            )
            return
        _check_replaceable(execute, original)
        (query,) = execute("SELECT pg_get_viewdef(%s::oid)", [original.oid]).fetchone()
        if query.strip().removesuffix(";") != view.query:
            raise CannotPreserve("its definition has changed; start again")
        parts = _exchange(execute, original, "table")
        comments = (
            part.create_sql
            for (_, what), part in parts.items()
            if part.create_sql and what.startswith(("comment on MATERIALIZED", "comment on COLUMN"))
        )
        replaced_views.write(execute, ReplacedView(application_id, view, tuple(comments)))


# ---- both directions


def _parts_of(execute: Execute, name: ViewName) -> dict[Key, DefinitionPart]:
    relation = find_relation(execute, name)
    return Catalog(execute, "pg_catalog").parts([(RELATIONS, relation.oid)] if relation else [])


def _transferable(
    parts: Mapping[Key, DefinitionPart], is_wanted: Callable[[int], bool]
) -> dict[str, str]:
    """Return the statements of the parts that a successor gets, by the names of these parts."""
    return {
        what: part.create_sql
        for (_, what), part in parts.items()
        if part.create_sql and is_wanted(part.step) and _OF_BOTH_KINDS.fullmatch(what)
        if _KEY_PREFIX not in what
    }


def _create_indexes(execute: Execute, name: ViewName) -> None:
    """Give the successor of a relation the same indexes."""
    staged = _staged(name)
    wanted, present = (
        _transferable(_parts_of(execute, each), CreationOrder.INDEX.__eq__)
        for each in (name, staged)
    )
    ((written,),) = execute("SELECT format('%%I.%%I', %s, %s)", [*name])
    for what, statement in wanted.items():
        if what not in present:
            execute(statement.replace(f" ON {written} ", f" ON {qualified(staged)} ", 1))
    for what in present.keys() - wanted.keys():
        execute(f"DROP INDEX {SCHEMA}.{what.removeprefix('index ')}")


def _exchange(execute: Execute, old: Relation, kind: str) -> dict[Key, DefinitionPart]:
    """Drop a relation, and give its successor its place. Returns the parts that it had.

    kind: that of the successor, in SQL.
    """
    _create_indexes(execute, old.name)
    catalog = Catalog(execute, "pg_catalog")
    parts = _parts_of(execute, old.name)
    views = catalog.views_on([(RELATIONS, old.oid)])
    parts_of_views = catalog.parts(views)
    execute("SET LOCAL lock_timeout = 250")
    catalog.drop([(RELATIONS, old.oid), *views])
    execute(f"ALTER {kind} {qualified(_staged(old.name))} SET SCHEMA {quoted(old.name.schema)}")
    for part in _parts_of(execute, old.name).values():
        if part.step == CreationOrder.GRANT:  # those of default privileges
            execute(part.undo)
    for statement in _transferable(parts, CreationOrder.INDEX.__ne__).values():
        execute(re.sub("^ALTER (table|materialized view) ", f"ALTER {kind} ", statement))
    catalog.restore(parts_of_views)
    return parts


# ---- restoring


def restore_view(address: str, record: ReplacedView) -> None:
    """Put a view back in the place of its table, or give up its replacement. Raises `SourceError`,
    and `SourceUnavailable` if it should be tried again."""
    name = record.name
    staged = qualified(_staged(name))
    with _changing(address, record.application_id, f"restore {_title(name)}") as execute:
        if name not in replaced_views.read(execute):
            return
        execute(f"DROP TABLE IF EXISTS {staged}")
        present = find_relation(execute, name)
        is_replaced = present is not None and _is_replacement(execute, present, record)
        if is_replaced or (present is None and record.comments is not None):
            execute(f"CREATE MATERIALIZED VIEW {staged} AS {record.definition.query}\nWITH NO DATA")
            # Older snapshots also see the rows of a REFRESH.
            execute(f"REFRESH MATERIALIZED VIEW {staged}")
            if present is None:
                execute(f"ALTER MATERIALIZED VIEW {staged} SET SCHEMA {quoted(name.schema)}")
            else:
                _exchange(execute, present, "materialized view")
            for statement in record.comments or ():
                execute(statement)
        replaced_views.delete(execute, name)
