"""Changes the keys and columns of the tables that the sinks of views have created.

The rule it protects: what a user has added to a table stays, and so do its readers' privileges.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.targets.postgres import PostgresTarget
from aegis_cluster.cdc.targets.target import PLACEHOLDER
from aegis_cluster.databases.errors import error_line, is_driver_error, is_unavailable
from aegis_cluster.stream.sinks import sql_types

if TYPE_CHECKING:
    from aegis_cluster.cdc.targets.sqlite import SQLiteTarget
    from aegis_cluster.stream.sinks.table_sink import TableSink
    from aegis_cluster.stream.tables.column_types import Field

    Target = PostgresTarget | SQLiteTarget

LOG = logging.getLogger("aegis_cluster.stream.sinks.own_tables")
KEY_BYTES_MAX: Final = 2_000
"""A B-tree of PostgreSQL takes about 2,700 bytes for a key."""
_HASHED: Final = "An Aegis TableSink finds rows by the key "
"""Begins the comment of each hash index that takes the place of a table's unique constraint."""
_HASH_INDEXES: Final = f"""
SELECT indexrelid::regclass::text, description
FROM pg_index JOIN pg_description ON objoid = indexrelid AND classoid = 'pg_class'::regclass
    WHERE indrelid = to_regclass({PLACEHOLDER}) AND starts_with(description, {PLACEHOLDER})
"""
_FIRST_CONSTRAINT: Final = f"""
SELECT conname, ARRAY(SELECT attname::text FROM pg_attribute
        WHERE attrelid = conrelid AND attnum = ANY (conkey))
FROM pg_constraint WHERE conrelid = to_regclass({PLACEHOLDER}) AND contype IN ('u', 'p')
    ORDER BY oid LIMIT 1
"""


def is_created(target: Target, table: str) -> bool:
    """Whether a sink has created a table."""
    if isinstance(target, PostgresTarget):
        return sql_types.is_own(target, table)
    # Release 0.5 has left no mark in SQLite, and has declared no types.
    kinds = target.ask(f"SELECT type FROM pragma_table_info({PLACEHOLDER})", table)
    return target.has_created(table) or {*kinds} == {("",)}


def hashed_key(target: Target, table: str) -> list[str] | None:
    """Return the key of a table that has hash indexes in the place of a unique constraint."""
    if isinstance(target, PostgresTarget):
        for _, comment in target.ask(_HASH_INDEXES, target.named(table), _HASHED):
            return [*json.loads(comment.removeprefix(_HASHED))]
    return None


def index_by_hashes(target: PostgresTarget, table: str, key: Sequence[str]) -> None:
    """Let a table take keys of any length. Its only writer keeps them unique."""
    name = target.named(table)
    _drop_key(target, table)
    schema = name.removesuffix(quoted(table))
    for column in key:
        index = f"aegis_key_{uuid4().hex}"
        target.execute(f"CREATE INDEX {index} ON {name} USING hash ({quoted(column)})", ())
        comment = _HASHED + json.dumps([*key])
        target.execute(f"COMMENT ON INDEX {schema}{index} IS {PLACEHOLDER}", [comment])
    target.types_of(table, is_fresh=True)
    LOG.info("Table %s has a long key, so it gets hash indexes for its unique one.", table)


# ---- after an edit


def other_key(target: Target, sink: TableSink) -> list[str] | None:
    """Return the key of a table that the sink has created, unless that is its present one."""
    if not is_created(target, sink.table):
        return None
    if isinstance(target, PostgresTarget):
        constraints = target.ask(_FIRST_CONSTRAINT, target.named(sink.table))
        key = hashed_key(target, sink.table) or next((names for _, names in constraints), [])
    else:
        key = target.key_of(sink.table) or []
    return None if {*map(target.spelled, key)} == {*map(target.spelled, sink.key)} else key


def change_key(target: Target, sink: TableSink, fields: Mapping[str, Field]) -> None:
    """Give an empty table the key of its sink."""
    LOG.info("Table %s gets the key (%s).", sink.table, ", ".join(sink.key))
    if isinstance(target, PostgresTarget):
        # Add the columns that the table lacks.
        sql_types.fitted(target, sink, [], (), fields, more=[*fields])
        _drop_key(target, sink.table)
        sql_types.alter(target, sink.table, f"ADD UNIQUE ({', '.join(map(quoted, sink.key))})")
        target.types_of(sink.table, is_fresh=True)
    else:
        target.change_key(sink.table, [*fields], sink.key)


def _drop_key(target: PostgresTarget, table: str) -> None:
    if indexes := target.ask(_HASH_INDEXES, target.named(table), _HASHED):
        target.execute(f"DROP INDEX {', '.join(name for name, _ in indexes)}", ())
        return
    for name, _ in target.ask(_FIRST_CONSTRAINT, target.named(table)):
        sql_types.alter(target, table, f"DROP CONSTRAINT {quoted(name)}")


def drop_columns(
    target: Target, table: str, written: Collection[str], kept: Collection[str]
) -> None:
    """Drop the columns that a sink has added to its table, and no longer has.

    written: those that it is known to have had.
    """
    if not is_created(target, table):
        return
    if isinstance(target, PostgresTarget):
        written = [*written, *sql_types.marked_columns(target, table)]
    spelled = {*map(target.spelled, kept)}
    gone = [name for name in dict.fromkeys(written) if target.spelled(name) not in spelled]
    for column in target.present(table, gone) if gone else ():
        target.execute("SAVEPOINT aegis_column", ())
        try:
            _drop_column(target, table, column)
            LOG.info("Table %s no longer has the column %s.", table, column)
        except Exception as error:
            if not is_driver_error(error) or is_unavailable(error):
                raise
            target.execute("ROLLBACK TO aegis_column", ())
            name = quoted(column)
            empty = f"UPDATE {target.named(table)} SET {name} = NULL WHERE {name} IS NOT NULL"
            target.execute(empty, ())
            text = "Table %s keeps the column %s, with nulls: %s."
            LOG.warning(text, table, column, error_line(error))
        target.execute("RELEASE aegis_column", ())


def _drop_column(target: Target, table: str, column: str) -> None:
    if isinstance(target, PostgresTarget):
        sql_types.alter(target, table, f"DROP {quoted(column)}")
        target.types_of(table, is_fresh=True)
    else:
        target.drop_column(table, column)
