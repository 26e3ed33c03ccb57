"""Writes a mirror's changes to PostgreSQL."""

from __future__ import annotations

import contextlib
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from aegis_cluster.cdc.names import quoted
from aegis_cluster.cdc.postgres.types import TEXT_FORMAT_SETTINGS
from aegis_cluster.cdc.source import CHUNK_BYTES
from aegis_cluster.cdc.targets.target import OFFSETS, PLACEHOLDER, Target
from aegis_cluster.cdc.values import JsonText
from aegis_cluster.databases.address import SEARCH_PATH, Address, HasAddress, explicit_schema
from aegis_cluster.databases.errors import lacks_schema, sqlstate_of
from aegis_cluster.databases.postgres import Postgres, import_driver
from aegis_cluster.errors import SourceError, SourceUnavailable

log = logging.getLogger(__name__)

STATEMENTS_MAX: Final = 200
STATEMENT_BYTES_MAX: Final = 1 << 16
"""Statements are sent together up to these limits."""

_COLUMNS: Final = f"""
WITH RECURSIVE types AS (
    SELECT attname, atttypid AS type, false AS is_array FROM pg_attribute
        WHERE attrelid = to_regclass({PLACEHOLDER}) AND attnum > 0 AND NOT attisdropped
    UNION ALL
    SELECT attname, CASE typtype WHEN 'd' THEN typbasetype ELSE typelem END,
        is_array OR typtype <> 'd'
        FROM types JOIN pg_type t ON t.oid = type WHERE typtype = 'd' OR typcategory = 'A'
), texts AS (
    SELECT attname, format_type(type, -1) || CASE WHEN is_array THEN '[]' ELSE '' END AS name
        FROM types JOIN pg_type t ON t.oid = type
        WHERE typtype <> 'd' AND typcategory IN ('S', 'V')
)
SELECT attname, coalesce(name, format_type(atttypid, atttypmod)), attidentity = 'a',
    attgenerated <> '',
    EXISTS (SELECT 1 FROM pg_index
        WHERE indrelid = attrelid AND indisunique AND attnum = ANY (indkey)),
    pg_attribute.xmin::text::int8
    FROM pg_attribute LEFT JOIN texts USING (attname)
    WHERE attrelid = to_regclass({PLACEHOLDER}) AND attnum > 0 AND NOT attisdropped
"""
"""Selects the type to which each column's values are cast. Types of texts and bit strings have no
length here, since a cast would cut longer values, which an insert refuses."""
_VERSIONS: Final = f"""
SELECT (SELECT sum(xmin::text::int8) FROM pg_attribute
    WHERE attrelid = to_regclass(name) AND attnum > 0 AND NOT attisdropped)
FROM unnest({PLACEHOLDER}::text[]) name
"""
_KEY: Final = f"""
SELECT ARRAY(SELECT attname::text FROM pg_index JOIN pg_attribute ON attrelid = indrelid,
        unnest(indkey) WITH ORDINALITY AS part (number, place)
    WHERE indrelid = c.oid AND indisprimary AND attnum = number AND place <= indnkeyatts
    ORDER BY place) FROM pg_class c WHERE oid = to_regclass({PLACEHOLDER})
"""
_UNIQUE: Final = f"""
SELECT ARRAY(SELECT attname::text FROM pg_attribute, unnest(indkey) WITH ORDINALITY part (number, n)
        WHERE attrelid = indrelid AND attnum = number AND n <= indnkeyatts)
    FROM pg_index WHERE indrelid = to_regclass({PLACEHOLDER}) AND indisunique
    ORDER BY NOT indisprimary
"""
_WRITABLE: Final = f"""
SELECT attname FROM pg_attribute
    WHERE attrelid = to_regclass({PLACEHOLDER}) AND attnum > 0 AND NOT attisdropped
    AND attgenerated = ''
"""
_REFERENCES: Final = f"""
SELECT 1 FROM pg_constraint WHERE confrelid = to_regclass({PLACEHOLDER})
    AND current_setting('session_replication_role') <> 'replica'
"""
_SCHEMA_OF: Final = f"""
SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = to_regclass({PLACEHOLDER})
"""
_FULL_TYPES: Final = f"""
SELECT attname, format_type(atttypid, atttypmod) FROM pg_attribute
    WHERE attrelid = to_regclass({PLACEHOLDER}) AND attnum > 0 AND NOT attisdropped
"""
_LOCK: Final = f"SELECT pg_advisory_xact_lock(hashtext({PLACEHOLDER}))"
_FOREIGN_KEYS: Final = (
    "Rows come table by table, so a mirror needs foreign keys that are not checked: let it be a"
    " superuser, or 'GRANT SET ON PARAMETER session_replication_role' to it (PostgreSQL 15), or"
    " drop them in the target."
)
FOLLOWS_PATH: Final = "search_path:"
"""Begins the key of a row in `public`'s offsets, which says that a writer is there by choice.
Releases up to 0.4 wrote to `public`, whatever the search path was."""
_WRITERS_ROWS: Final = f"""
SELECT DISTINCT feed = '{FOLLOWS_PATH}' || writer
FROM {{}}, (SELECT {PLACEHOLDER}::text) g (writer)
    WHERE writer IN (split_part(feed, '/', 1), 'sink:' || split_part(feed, '/', 2))
        OR feed = '{FOLLOWS_PATH}' || writer
"""


class _Columns(NamedTuple):
    """A table's columns: their types, the unique ones, and the identity columns that are GENERATED
    ALWAYS.

    version: changes when one is altered.
    """

    types: dict[str, str]
    unique: frozenset[str]
    identity_columns: frozenset[str]
    generated: frozenset[str]
    version: int


class PostgresTarget(HasAddress, Target):
    """A database of a PostgreSQL server. Its tables have to exist, with the same names and columns
    and with a primary key (or unique constraint) on the same columns.

    schema: that of the tables; by default they are found by the connection's `search_path`.
    triggers: whether the target's own triggers run and its foreign keys are checked and cascade. If
        False, rows are written without them, as in PostgreSQL's own replication. That requires a
        superuser, or `GRANT SET ON PARAMETER session_replication_role`; for other users the
        triggers always run.

    The target needs psycopg2: `pip install 'aegis-cluster[postgres]'`.

    Its methods are for this package.
    """

    overriding = " OVERRIDING SYSTEM VALUE"
    row_id = "ctid"
    equal = "{}::text IS NOT DISTINCT FROM ({})::text"
    same_text = '{}::text = ({})::text COLLATE "C"'

    def __init__(self, dsn: str, *, schema: str = SEARCH_PATH, triggers: bool = False) -> None:
        self._address = Address(dsn, True, explicit_schema(schema))
        self._triggers = triggers
        self._database = Postgres(
            Address(dsn, True), "aegis cdc mirror", dict(TEXT_FORMAT_SETTINGS)
        )
        self._given = schema
        self._schema = schema
        """The schema of the offsets, and of new tables."""
        self._follows_path = explicit_schema(schema) is None
        self._writers: set[str] = set()
        """The feeds and applications whose offsets were looked for on this connection."""
        self._names: dict[str, str] = {}
        self._known: dict[str, _Columns] = {}
        self._prepared: set[str] = set()
        """The tables that the open transaction writes to."""
        self._waiting: list[bytes] = []
        """Statements that wait to be sent together."""

    def open(self) -> None:
        """See `Target`."""
        self.close()
        self._database.settings.pop("session_replication_role", None)
        with self.reading():
            if self._follows_path:
                ((schema, path),) = self.ask(
                    "SELECT current_schema, current_setting('search_path')"
                )
                if schema is None:
                    raise SourceError(f"PostgreSQL {self.name} {lacks_schema(path)}")
                self._schema = schema
            if not self._triggers:
                self._without_triggers()

    open_to_read = open

    def _without_triggers(self) -> None:
        try:
            self.execute("SET LOCAL session_replication_role = replica", ())
            self._database.settings["session_replication_role"] = "replica"
        except import_driver().errors.InsufficientPrivilege:
            log.info("The target's triggers run, and its foreign keys are checked.")

    def close(self) -> None:
        """See `Target`."""
        self._database.close()
        for known in (self._writers, self._names, self._known, self._waiting):
            known.clear()

    def _find_offsets(self, writer: str) -> None:
        """Go on in `public` if an earlier release has begun there."""
        if self._follows_path and self._schema != "public":
            there = {schema: self._rows_of(writer, schema) for schema in ("public", self._schema)}
            if there["public"] == [(False,)] and not there[self._schema]:
                log.warning(
                    "%s stays in the schema public, where an earlier release has put it. Say so"
                    " with schema='public'.", writer,
                )  # fmt: skip
                self._schema = "public"
                self._follows_path = False
                self._names.clear()

    def _rows_of(self, writer: str, schema: str) -> list[Any]:
        """Return whether a writer's rows of offsets are its `FOLLOWS_PATH` row, without repeats."""
        readable = (
            f"SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname ="
            f" {PLACEHOLDER} AND relname = '{OFFSETS}' AND has_schema_privilege(n.oid, 'USAGE')"
            " AND has_table_privilege(c.oid, 'SELECT')"
        )
        rows = _WRITERS_ROWS.format(f"{quoted(schema)}.{OFFSETS}")
        return self.ask(readable, schema) and self.ask(rows, writer)

    def _create_offsets(self, writer: str) -> None:
        # IF NOT EXISTS needs the privilege to create, and fails beside another creation.
        if self.key_of(OFFSETS) is None:
            self.execute(
                f"SELECT pg_advisory_xact_lock(hashtext('{OFFSETS}'));"
                f"CREATE TABLE IF NOT EXISTS {self.named(OFFSETS)} (feed text, partition"
                " int, next bigint NOT NULL, PRIMARY KEY (feed, partition))",
                (),
            )
        if self._schema == "public" and (self._follows_path or self._address.schema):
            self.move_offset(FOLLOWS_PATH + writer, -1, 0)

    def offsets(self, feed: str) -> dict[tuple[str, int], int]:
        """See `Target`."""
        if not self._writers:  # a verification, which creates nothing
            self._find_offsets(feed)
            if self.key_of(OFFSETS) is None:
                return {}
        try:
            return super().offsets(feed)
        except import_driver().errors.UndefinedTable as error:
            raise SourceUnavailable(f"PostgreSQL {self.name} has lost {OFFSETS}.") from error

    @property
    def name(self) -> str:
        """See `Target`."""
        path = (
            self._database.settings.get("search_path")
            if explicit_schema(self._given) is None
            else None
        )
        return f"{self._database.name}.{path or self._given}"

    def clone(self) -> PostgresTarget:
        """See `Target`. It may keep a transaction open while it waits for the feed."""
        clone = PostgresTarget(self._address.place, schema=self._given, triggers=self._triggers)
        clone._database.settings["idle_in_transaction_session_timeout"] = "0"
        return clone

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """See `Target`."""
        with self._database.translating_errors(), self._database.transaction(writes=False):
            yield

    def present(self, table: str, columns: Sequence[str]) -> list[str]:
        """See `Target`."""
        self._known.pop(table, None)
        with contextlib.suppress(SourceError):  # there is no such table
            self.prepare(table, (), ())
            return [name for name in columns if name in self._known[table].types]
        return []

    def stored(self, table: str, rows: Sequence[Mapping[str, Any]]) -> list[Sequence[Any]]:
        """See `Target`. Values are texts, since not every type has an equality."""
        bound = [self.bound(table, row) for row in rows]
        row = f"({', '.join(f'({placeholder})::text' for placeholder in bound[0][0])})"
        values = [value for _, of_row in bound for value in of_row]
        return self.ask(f"VALUES {', '.join([row] * len(rows))}", *values)

    def pieces(
        self, table: str, columns: Sequence[str], rows_max: int
    ) -> Iterator[Sequence[Sequence[Any]] | None]:
        """See `Target`."""
        listed = ", ".join(f"{quoted(name)}::text" for name in columns)
        query = f"SELECT {listed} FROM {self.named(table)}"
        self.execute(f"DECLARE aegis_cdc_verify NO SCROLL CURSOR FOR {query}", ())
        count = 1
        while rows := self.ask(f"FETCH {count} FROM aegis_cdc_verify"):
            yield rows
            size = sum(len(value or "") for row in rows for value in row)
            count = max(1, min(rows_max, 4 * count, CHUNK_BYTES * count // (size + 1)))
        self.execute("CLOSE aegis_cdc_verify", ())

    def identity_columns(self, table: str) -> frozenset[str]:
        """See `Target`."""
        return self._known[table].identity_columns

    def generated_columns(self, table: str) -> frozenset[str]:
        """See `Target`."""
        return self._known[table].generated

    def named(self, table: str) -> str:
        """See `Target`."""
        if table not in self._names:
            schema = self._schema
            if self._follows_path and table != OFFSETS and self._database.connection:
                if not (found := self.ask(_SCHEMA_OF, quoted(table))):
                    return f"{quoted(schema)}.{quoted(table)}"
                ((schema,),) = found
            self._names[table] = f"{quoted(schema)}.{quoted(table)}"
        return self._names[table]

    def _run(self, sql: str, values: Sequence[Any]) -> Any:
        """Send a statement behind those that wait, and return its cursor."""
        text = sql.replace("%", "%%").replace(PLACEHOLDER, "%s")
        self._waiting.append(
            self._database.cursor().mogrify(text, values) if values else sql.encode()
        )
        return self._send()

    def ask(self, sql: str, *values: Any) -> list[Any]:
        """See `Target`."""
        return list(self._run(sql, values).fetchall())

    def execute(self, sql: str, values: Sequence[Any]) -> int:
        """See `Target`."""
        return int(self._run(sql, values).rowcount)

    @contextlib.contextmanager
    def transaction(self, feed: str) -> Iterator[None]:
        """See `Target`."""
        self._waiting.clear()
        self._prepared.clear()
        if "," in self._database.settings.get("search_path", ""):
            self._names.clear()  # a table may have moved to another schema of the path
        try:
            with self._database.translating_errors(), self._database.transaction():
                self._formatter = self._database.connection.cursor()
                self.write(_LOCK, [f"aegis cdc mirror {feed}"])
                if feed not in self._writers:
                    self._find_offsets(feed)
                    self._create_offsets(feed)
                    self._writers.add(feed)
                yield
                self._finish()
        except BaseException as error:
            for known in (self._writers, self._names, self._known, self._waiting):
                known.clear()
            if sqlstate_of(error.__cause__ or error) == "23503" and not feed.startswith("sink:"):
                raise SourceError(f"{error} {_FOREIGN_KEYS}") from error.__cause__
            raise

    def _finish(self) -> None:
        """Send the last statements. Their casts may have rounded values if a column has another
        type by now, which is certain only under the locks that the writes take."""
        tables = sorted(self._prepared)
        versions = self.ask(_VERSIONS, [*map(self.named, tables)]) if tables else []
        for table, (version,) in zip(tables, versions, strict=True):
            if version != self._known[table].version:
                raise SourceUnavailable(f"{self.named(table)} was altered; it is written again.")
        self._send()

    def unfit_column(self, table: str, row: Mapping[str, Any]) -> str | None:
        """Return the column whose type rejects its value, which PostgreSQL's errors do not say."""
        with contextlib.suppress(SourceError):
            with self.reading():
                types = dict(self.ask(_FULL_TYPES, self.named(table)))
            for name in (name for name in row if name in types):
                try:
                    with self.reading():
                        self.types_of(table)
                        (placeholder,), values = self.bound(table, {name: row[name]})
                        record = f"jsonb_to_record(jsonb_build_object('v', ({placeholder})::text))"
                        self.ask(f"SELECT v FROM {record} AS r (v {types[name]})", *values)
                except SourceError:
                    return f"{name} ({types[name]})"
        return None

    def key_of(self, table: str) -> list[str] | None:
        """See `Target`."""
        rows = self.ask(_KEY, self.named(table))
        return rows[0][0] if rows else None

    def unique_keys(self, table: str) -> list[frozenset[str]]:
        """Return the columns of each unique index, the primary key's first."""
        return [frozenset(names) for (names,) in self.ask(_UNIQUE, self.named(table))]

    def row(self, table: str, where: str, values: Sequence[Any]) -> dict[str, Any]:
        """See `Target`."""
        names = self.writable_columns(table)
        self.types_of(table, is_fresh=not self.types_of(table).keys() >= {*names})
        listed = ", ".join(f"{quoted(name)}::text" for name in names)
        rows = self.ask(f"SELECT {listed} FROM {self.named(table)} WHERE {where}", *values)
        return dict(zip(names, rows[0], strict=True)) if rows else {}

    def writable_columns(self, table: str) -> list[str]:
        """See `Target`."""
        return [name for (name,) in self.ask(_WRITABLE, self.named(table))]

    def is_referenced(self, table: str) -> bool:
        """See `Target`."""
        return bool(self.ask(_REFERENCES, self.named(table)))

    def types_of(self, table: str, *, is_fresh: bool = False) -> dict[str, str]:
        """Return the type of each column.

        is_fresh: ask the server, even if they are known.
        """
        if is_fresh or table not in self._known:
            rows = self.ask(_COLUMNS, self.named(table), self.named(table))
            self._known[table] = _Columns(
                {name: kind for name, kind, *_ in rows},
                frozenset(name for name, *_, is_unique, _ in rows if is_unique),
                frozenset(name for name, _, is_identity, *_ in rows if is_identity),
                frozenset(name for name, _, _, is_generated, *_ in rows if is_generated),
                sum(version for *_, version in rows),
            )
        return self._known[table].types

    def prepare(self, table: str, columns: Sequence[str], key: Sequence[str]) -> None:
        """See `Target`."""
        names = self.types_of(table)
        unique = self._known[table].unique
        missing = [column for column in (*columns, *key) if column not in names]
        if missing or not set(key) <= unique:
            del self._known[table]  # the next attempt reads them again
        if not names:
            raise SourceError(
                f"The target has no table {self.named(table)}; create it, and start again."
            )
        if missing:
            raise SourceError(
                f"The target's table {self.named(table)} has no column {missing[0]!r}; add it."
            )
        if not set(key) <= unique:
            raise SourceError(
                f"The target's {self.named(table)} has no primary key on {', '.join(key)}; add it."
            )
        self._prepared.add(table)

    def empty(self, tables: Sequence[str]) -> None:
        """See `Target`. References are checked at the end of this single statement."""
        names = [self.named(table) for table in tables]
        there = self.ask(
            f"SELECT n FROM unnest({PLACEHOLDER}::text[]) n WHERE to_regclass(n) IS NOT NULL", names
        )
        deletes = [f"_{index} AS (DELETE FROM {name})" for index, (name,) in enumerate(there)]
        if deletes:
            self.execute(f"WITH {', '.join(deletes)} SELECT 1", ())

    def bound(self, table: str, row: Mapping[str, Any]) -> tuple[list[str], list[Any]]:
        """See `Target`."""
        types = self._known[table].types
        values = [_for_postgres(value, types[name]) for name, value in row.items()]
        # `-1::smallint` means -(1::smallint), and the smallest number has no positive counterpart.
        values = [str(value) if isinstance(value, int) and value < 0 else value for value in values]
        return [f"{PLACEHOLDER}::{types[name]}" for name in row], values

    def write(self, sql: str, values: Sequence[Any]) -> None:
        """See `Target`."""
        statement = self._formatter.mogrify(
            sql.replace("%", "%%").replace(PLACEHOLDER, "%s"), values
        )
        self._waiting.append(statement)
        if len(self._waiting) >= STATEMENTS_MAX or len(statement) >= STATEMENT_BYTES_MAX:
            self._send()

    def _send(self) -> Any:
        """Send all waiting statements in one message. Returns the cursor of the last, if any."""
        waiting = self._waiting
        self._waiting = []
        return self._database.execute(b";".join(waiting)) if waiting else None


def _for_postgres(value: Any, kind: str) -> Any:
    """Return a form of the value that psycopg2 writes so that a cast to the column's type restores
    it."""
    if isinstance(value, list):
        return [_for_postgres(item, kind.removesuffix("[]")) for item in value]
    if isinstance(value, (JsonText, UUID, Decimal)):  # psycopg2 turns an infinity into NaN
        return str(value)
    if value is not None and kind in ("json", "jsonb"):
        return value if _is_document(value) else json.dumps(value, ensure_ascii=False)
    return value


def _is_document(value: Any) -> bool:
    """Whether a value is the text of a JSON document, which is how MariaDB and SQLite store one."""
    try:
        msgspec.json.decode(value, type=msgspec.Raw)
    except TypeError, ValueError, RecursionError, msgspec.DecodeError:
        return False
    return isinstance(value, str)
