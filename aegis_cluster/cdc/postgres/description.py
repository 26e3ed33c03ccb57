"""Describes the tables of a PostgreSQL database for the change feed's catalog."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.cdc.postgres.types import FIRST_USER_OID
from aegis_cluster.schemas.catalog import (
    IS_VIEW,
    POSTGRES,
    Catalog,
    CatalogTable,
    Column,
    Reference,
)

if TYPE_CHECKING:
    from aegis_cluster.cdc.postgres.connection import RunQuery

_NAMES: Final = (
    "ARRAY(SELECT attname::text FROM unnest({}) WITH ORDINALITY k (attnum, place)"
    " JOIN pg_attribute USING (attnum) WHERE attrelid = {} ORDER BY place)"
)
_RELATIONS: Final = """
SELECT c.oid, nspname, relname, relkind, ARRAY(SELECT inhparent::int8 FROM pg_inherits
    WHERE inhrelid = c.oid AND NOT inhdetachpending ORDER BY inhseqno)
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('r', 'f', 'p', 'v', 'm') AND nspname <> 'information_schema'
    AND nspname NOT LIKE 'pg\\_%%' ORDER BY 2, 3
"""
_COLUMNS: Final = """
SELECT attrelid, attname, atttypid, format_type(atttypid, atttypmod), attgenerated <> '',
    CASE collname WHEN 'default' THEN datcollate::text ELSE collname::text END
FROM pg_attribute LEFT JOIN pg_collation l ON l.oid = attcollation, pg_database
WHERE attrelid = ANY (%s::oid[]) AND attnum > 0 AND NOT attisdropped
    AND datname = current_database() ORDER BY attrelid, attnum
"""
_KEYS: Final = f"""
SELECT conrelid, confrelid, {_NAMES.format("conkey", "conrelid")},
    {_NAMES.format("confkey", "confrelid")}
FROM pg_constraint WHERE contype IN ('p', 'f') AND conrelid = ANY (%s::oid[]) ORDER BY oid
"""
_TYPES: Final = f"""
SELECT t.oid, t.typtype, CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.typelem END,
    format_type(t.typbasetype, t.typtypmod),
    ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = t.oid ORDER BY enumsortorder)
FROM pg_type t LEFT JOIN pg_type item ON item.oid = t.typelem
WHERE t.oid >= {FIRST_USER_OID} AND (t.typtype IN ('d', 'e') OR item.typtype IN ('d', 'e'))
"""
"""Selects domains, enums and their arrays."""
_TRACES: Final = """
SELECT count(*), sum(xmin::text::int8)
FROM (SELECT xmin FROM pg_inherits UNION ALL SELECT xmin FROM pg_enum) written
"""
_BY_CODE_POINTS: Final = {"C", "POSIX", "C.UTF-8", "C.utf8", "ucs_basic", "pg_c_utf8", None}


class PublishedColumns(NamedTuple):
    """The columns and key that the feed gets of a table; `obstacle` says why it gets none."""

    columns: Sequence[str | None]
    record_key: tuple[str, ...]
    obstacle: str


def traces(ask: RunQuery) -> object:
    """Return a value that changes with partitions and enums, which the stream does not describe."""
    return ask(_TRACES)


def read_catalog(ask: RunQuery, sending: Mapping[int, PublishedColumns]) -> Catalog:
    """Return the catalog.

    sending: for the tables that have rows of their own, by id.
    """
    relations = [row for row in ask(_RELATIONS) if row[3] in "pvm" or row[0] in sending]
    names = {oid: f"{schema}.{name}" for oid, schema, name, *_ in relations}
    wanted = [
        oid for oid, _, _, kind, _ in relations
        if kind == "p" or (oid in sending and not sending[oid].obstacle)
    ]  # fmt: skip
    columns = _columns(ask, wanted, sending)
    keys = dict[int, tuple[str, ...]]()
    references: defaultdict[int, list[Reference]] = defaultdict(list)
    for oid, other, key_columns, targets in ask(_KEYS, wanted):
        if not other:
            keys[oid] = tuple(key_columns)
        elif other in names:
            references[oid].append(Reference(tuple(key_columns), names[other], tuple(targets)))
    tables = []
    for oid, schema, name, kind, parents in relations:
        _, record_key, obstacle = sending.get(
            oid, PublishedColumns((), (), "" if kind == "p" else IS_VIEW)
        )
        tables.append(
            CatalogTable(
                schema, name, tuple(columns[oid]), keys.get(oid, record_key), record_key,
                tuple(names[parent] for parent in parents if parent in names),
                tuple(references[oid]), kind == "p", obstacle,
            )
        )  # fmt: skip
    return Catalog(POSTGRES, tuple(tables))


def _columns(
    ask: RunQuery, oids: list[int], sending: Mapping[int, PublishedColumns]
) -> defaultdict[int, list[Column]]:
    types = {oid: rest for oid, *rest in ask(_TYPES)}
    columns: defaultdict[int, list[Column]] = defaultdict(list)
    sent = {name for table in sending.values() for name in table.columns}
    for oid, name, kind, text, is_generated, collation in ask(_COLUMNS, oids):
        if name in sending[oid].columns if oid in sending else name in sent or not is_generated:
            order = "" if collation in _BY_CODE_POINTS else collation
            columns[oid].append(Column(name, *_resolved(kind, text, types), order))
    return columns


def _resolved(oid: int, text: str, types: Mapping[int, Any]) -> tuple[str, tuple[str, ...]]:
    """Return the type below all domains, and its members."""
    if oid not in types:
        return text, ()
    kind, inner, inner_text, members = types[oid]
    if kind == "e":
        return "enum", tuple(members)
    text, members = _resolved(inner, inner_text, types)
    return text if kind == "d" else f"{text}[]", members
