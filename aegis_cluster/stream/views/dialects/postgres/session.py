"""Asks PostgreSQL about queries, and for their answers."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from aegis_cluster.cdc.mysql.values import shortest_float32
from aegis_cluster.cdc.postgres.connection import query_runner
from aegis_cluster.cdc.postgres.description import PublishedColumns, read_catalog
from aegis_cluster.cdc.postgres.source import default_slot
from aegis_cluster.cdc.postgres.types import FIRST_USER_OID, TypeTable
from aegis_cluster.cdc.values import JsonText
from aegis_cluster.cdc.verify.holds import SnapshotPosition
from aegis_cluster.databases.errors import is_unavailable
from aegis_cluster.databases.postgres import connect, import_driver
from aegis_cluster.errors import AegisError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import POSTGRES, Catalog
from aegis_cluster.stream.common import verbatim
from aegis_cluster.stream.views.definitions import ViewDefinition, ViewIndex, ViewName
from aegis_cluster.stream.views.dialects.postgres.calls import DUCKDB_TYPES, pack_with_scale, padded
from aegis_cluster.stream.views.dialects.postgres.inputs import PgInputs
from aegis_cluster.stream.views.dialects.postgres.locales import PgLocales
from aegis_cluster.stream.views.dialects.postgres.objects import PgObjects
from aegis_cluster.stream.views.dialects.postgres.outlines import (
    PgDependencies,
    key_places,
    not_null_places,
)
from aegis_cluster.stream.views.dialects.postgres.queries import PgQuery
from aegis_cluster.stream.views.dialects.postgres.trees import PgNode, tree_in
from aegis_cluster.stream.views.dialects.session import (
    ANY_TABLE,
    ResultColumn,
    SourceAnswer,
    SourceSession,
    Translation,
    ViewOutline,
)
from aegis_cluster.stream.views.dialects.terms import DIGITS_MAX, unordered_among
from aegis_cluster.stream.views.lexemes import lexemes_in
from aegis_cluster.stream.views.syntax import Unsupported, quoted
from aegis_cluster.wire.view_topics import ANY_DECIMAL

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import CapturedInput

_VERSIONS: Final = range(14, 19)
"""The versions of PostgreSQL whose parse trees are known."""
_FORMS: Final = "SET bytea_output = 'hex'; SET extra_float_digits = 1"
_CANNOT_CREATE: Final = ("25006", "42501", "0A000", "42P16")
"""The codes for a read-only server, a missing privilege, and a column that no view can have."""
_MOVING_TEXTS: Final = ("now", "today", "tomorrow", "yesterday")
_WRITERS: Final = """
SELECT DISTINCT virtualtransaction FROM pg_locks JOIN pg_class c ON c.oid = relation
WHERE mode IN ('RowExclusiveLock', 'AccessExclusiveLock') AND granted AND relkind IN ('r', 'p')
    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND (relname = ANY (%s) OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid))
"""
"""A transaction keeps its locks until others see its commit."""
_SENT: Final = """
SELECT c.oid,
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attgenerated = ''),
    ARRAY(SELECT attname::text FROM pg_index JOIN pg_attribute ON attrelid = indrelid
        WHERE indrelid = c.oid AND attnum = ANY (indkey) AND indimmediate
        AND CASE relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END)
FROM pg_class c WHERE relkind = 'r'
    AND (relname = ANY (%s) OR EXISTS (SELECT FROM pg_inherits WHERE inhrelid = c.oid))
"""
_EXISTING: Final = """
WITH RECURSIVE wanted (oid) AS (
    SELECT unnest(%s::regclass[])::oid UNION
    SELECT refobjid FROM wanted JOIN pg_rewrite r ON ev_class = wanted.oid
    JOIN pg_depend ON (classid, objid, refclassid)
        = ('pg_rewrite'::regclass, r.oid, 'pg_class'::regclass))
SELECT nspname, relname, pg_get_viewdef(c.oid), c.oid = ANY (%s::regclass[]),
    ARRAY(SELECT indexrelid::int8 FROM pg_index WHERE indrelid = c.oid ORDER BY 1)
FROM wanted JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind IN ('v', 'm') AND c.oid >= 16384 ORDER BY c.oid
"""
_SETTINGS: Final = """
SELECT concat_ws(' ', current_user, current_schemas(false), current_setting('TimeZone'),
    current_setting('DateStyle'), current_setting('IntervalStyle'), current_setting('lc_monetary'),
    current_setting('lc_numeric'), current_setting('lc_time'), current_setting('row_security'),
    current_setting('default_text_search_config'), current_setting('timezone_abbreviations'),
    current_setting('standard_conforming_strings'), current_setting('transform_null_equals'),
    current_setting('array_nulls'), current_setting('xmlbinary'), current_setting('xmloption'),
    current_setting('quote_all_identifiers'))
"""
"""Selects the settings on which answers depend."""
_DEFAULTS: Final = """
SELECT concat(extract(epoch FROM pg_conf_load_time()), string_agg(setting, ' ' ORDER BY setting))
FROM pg_db_role_setting, unnest(setconfig) setting
WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    AND setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
"""
"""Selects the settings that a new connection would get from its server, database and role."""
_ROLES: Final = """
SELECT string_agg(concat_ws(' ', oid, rolsuper, rolbypassrls), ' ' ORDER BY oid) FROM pg_roles
WHERE pg_has_role(oid, 'USAGE') AND (rolname = current_user OR NOT rolcanlogin)
"""
_FUNCTIONS: Final = """
SELECT sum(hashtextextended(xmin::text, 0)) FROM pg_proc
WHERE oid >= 16384 AND NOT pg_is_other_temp_schema(pronamespace)
"""
_OTHER_OBJECTS: Final = """
SELECT sum(hashtextextended(xmin::text, 0)) FROM (
    SELECT xmin FROM pg_enum UNION ALL SELECT xmin FROM pg_cast WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_operator WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_collation WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_ts_config_map UNION ALL SELECT xmin FROM pg_ts_dict
    UNION ALL SELECT a.xmin FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid
        WHERE relkind = 'c') AS written
"""
"""These seldom change, and any value or function may depend on them."""
_DEFINITIONS_HASH: Final = f"""
SELECT concat_ws(' ', sum(hashtextextended(version, 0)), ({_SETTINGS}), ({_DEFAULTS}), ({_ROLES}),
    ({_FUNCTIONS}), ({_OTHER_OBJECTS}))
FROM (
    SELECT concat_ws(' ', oid, relnamespace, relname, relowner, relpersistence, relreplident,
        relrowsecurity, relforcerowsecurity, relacl, reloptions)
        FROM pg_class WHERE oid >= 16384 AND relpersistence <> 't' AND relkind <> 't'
    UNION ALL SELECT r.xmin::text FROM pg_rewrite r
        JOIN pg_class c ON c.oid = ev_class WHERE r.oid >= 16384 AND relpersistence <> 't'
    UNION ALL SELECT a.xmin::text FROM pg_attribute a JOIN pg_class c ON c.oid = attrelid
        WHERE attrelid >= 16384 AND attnum > 0 AND relpersistence <> 't' AND relkind <> 'i'
    UNION ALL SELECT oid || nspname FROM pg_namespace WHERE nspname !~ '^pg_'
    UNION ALL SELECT indexrelid::text FROM pg_index JOIN pg_class c ON c.oid = indrelid
        WHERE c.oid >= 16384 AND relpersistence <> 't' AND (indisprimary OR indisreplident)
    UNION ALL SELECT xmin::text FROM pg_inherits
    UNION ALL SELECT xmin::text FROM pg_policy) AS written (version)
"""
_WRITE_COUNTS: Final = """
WITH RECURSIVE counted (oid) AS (
    SELECT oid FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'm', 'f') AND (
        relname = ANY (%s) OR %s AND relname <> ALL (%s::text[]) AND relname !~ '^aegis_'
        AND relpersistence <> 't')
    UNION SELECT inhrelid FROM pg_inherits JOIN counted ON inhparent = counted.oid)
SELECT CASE WHEN current_setting('track_counts')::bool AND NOT pg_is_in_recovery()
    AND bool_and(relkind <> 'f') THEN sum(hashtextextended(concat_ws(' ', oid, relfilenode,
        pg_stat_get_tuples_inserted(oid), pg_stat_get_tuples_updated(oid),
        pg_stat_get_tuples_deleted(oid)), 0)) END
FROM counted JOIN pg_class USING (oid)
"""
"""Selects null where the statistics miss writes."""
_LOG_POSITION: Final = """
SELECT system_identifier, current_database()::text, CASE WHEN pg_is_in_recovery()
    THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0'
FROM pg_control_system()
"""
_INDEX: Final = """
SELECT relname, 'USING ' || substring(pg_get_indexdef(c.oid) FROM ' USING (.*)'),
    ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = c.oid AND attnum <= indnkeyatts
        AND indisunique AND indexprs IS NULL AND indpred IS NULL ORDER BY attnum)
FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE c.oid = %s
"""


class PostgresSession(SourceSession):
    """A connection that describes, translates and runs the queries of views."""

    connector = POSTGRES
    title = "PostgreSQL"

    def __init__(self, address: str) -> None:
        self._connection = connect(address, client_encoding="UTF8", application_name="aegis view")
        self._connection.autocommit = True
        self._ask = query_runner(self._connection)
        self._ask(f"{_FORMS}; SET default_transaction_read_only = on")
        self._objects = PgObjects(self._ask)
        self._locales = PgLocales(self._ask)
        self._tree = cache(self._analyze)

    def close(self) -> None:
        self._connection.close()

    def interrupt(self) -> None:
        with suppress(import_driver().Error):
            self._connection.cancel()

    @staticmethod
    def explanation(error: Exception) -> AegisError | None:
        if not isinstance(error, import_driver().Error):
            return None
        text = " ".join((error.diag.message_primary or str(error)).split())
        is_wrong = any(words in text for words in ("authentication failed", "does not exist"))
        if is_unavailable(error) and not is_wrong and error.pgcode != "57014":
            return SourceUnavailable(f"PostgreSQL does not answer: {text}")
        return SourceError(f"PostgreSQL says: {text}")

    # ---- describing

    def outline(self, query: str, feed: str = "") -> ViewOutline:
        columns = self._answer(_without_rows(query)).columns
        tree = self._tree(query)
        found = PgDependencies(tree, self._objects, default_slot(feed))
        key = [columns[number] for number in dict.fromkeys(key_places(tree))]
        if any(column.kind.startswith("JSON") for column in key):
            key = []
        varying = _moving_text(query) or found.varying
        names = tuple(column.name for column in key)
        premises = [_SETTINGS, _OTHER_OBJECTS]
        if found.unfollowed or found.reads_settings:
            premises += [_DEFAULTS, _ROLES]
        if found.has_own_functions:  # they may call others in ways that no catalog lists
            premises.append(_FUNCTIONS)
        definitions = frozenset(found.versions), *(self._ask(sql)[0][0] for sql in premises)
        not_null = frozenset(columns[n].name for n in not_null_places(tree, self._objects))
        tables = tuple(sorted(found.tables))
        return ViewOutline(
            tables, columns, names, found.unfollowed, varying, definitions, not_null, found.polled,
            found.columns_read,
        )  # fmt: skip

    def _analyze(self, query: str) -> PgNode:
        """Return the tree of a query, which the server stores for a view that is rolled back."""
        try:
            with self._rolled_back("READ WRITE"):
                self._ask(f"CREATE TEMPORARY VIEW aegis_view AS SELECT FROM ({query}\n) AS q")
                stored = "SELECT ev_action FROM pg_rewrite WHERE ev_class = %s::regclass"
                tree = tree_in(self._ask(stored, "pg_temp.aegis_view")[0][0])[0]
        except import_driver().Error as error:
            if error.pgcode not in _CANNOT_CREATE:
                raise
            tree = self._logged_tree(query)
        subquery: PgNode = tree["rtable"][-1]["subquery"]
        return subquery

    def _logged_tree(self, query: str) -> PgNode:
        """Return a tree without any privilege. The server also writes it into its log."""
        with self._rolled_back("READ ONLY"):
            self._ask(
                "SET LOCAL client_min_messages = log; SET LOCAL debug_pretty_print = off;"
                " SET LOCAL debug_print_parse = on"
            )
            del self._connection.notices[:]
            self._ask(_without_rows(query))
            notice = next(text for text in self._connection.notices if "{QUERY" in text)
        tree: PgNode = tree_in(notice[notice.index("{QUERY") :].replace("\n", " "))
        return tree

    @contextmanager
    def _rolled_back(self, mode: str) -> Iterator[None]:
        try:
            self._ask(f"BEGIN {mode}")
            yield
        finally:
            if not self._connection.closed:
                self._ask("ROLLBACK")

    def catalog(self, tables: Sequence[str]) -> Catalog:
        sending = {
            oid: PublishedColumns(columns, tuple(key), "")
            for oid, columns, key in self._ask(_SENT, [name.rpartition(".")[2] for name in tables])
        }
        return read_catalog(self._ask, sending)

    def translate(self, query: str, inputs: Sequence[CapturedInput]) -> Translation:
        connection = self._connection
        if (version := connection.server_version // 10_000) not in _VERSIONS:
            raise Unsupported(f"version {version} of PostgreSQL")
        if (encoding := connection.get_parameter_status("server_encoding")) != "UTF8":
            raise Unsupported(f"the encoding {encoding}")
        if text := _moving_text(query):
            raise Unsupported(text)
        columns = self._answer(_without_rows(query)).columns
        tables = PgInputs(inputs)
        select = PgQuery(self._tree(query), self._objects, self._locales, tables).select()
        # A term is an expression in DuckDB's SQL. One with `places` is a numeric of varying scale,
        # which is packed as text.
        results = [
            f"{padded(term) if term.type == 'bpchar' else pack_with_scale(term)}"
            f" AS {quoted(column.name)}"
            for term, column in zip(select.terms, columns, strict=True)
        ]
        parsers: dict[int, Any] = {
            number: Decimal if term.places else shortest_float32
            for number, term in enumerate(select.terms)
            if term.places or term.type == "float4"
        }
        return Translation(
            select.sql(results), tables.kinds, parsers, unordered_among(select.terms)
        )

    def definitions(self, names: Sequence[str]) -> list[ViewDefinition]:
        for name in names:
            if not self._ask("SELECT 1 FROM pg_rewrite WHERE ev_class = to_regclass(%s)", name):
                raise SourceError(f"PostgreSQL has no view {name}")
        oids = [str(oid) for (oid,) in self._ask("SELECT unnest(%s::regclass[])::oid", [*names])]
        with self._rolled_back("READ ONLY"):
            self._ask("SET LOCAL search_path = ''")  # so that each name has its schema
            return [
                ViewDefinition(
                    ViewName(schema, name), query.strip().removesuffix(";"), (), is_wanted,
                    tuple(map(self._index, indexes)),
                )
                for schema, name, query, is_wanted, indexes in self._ask(_EXISTING, oids, oids)
            ]  # fmt: skip

    def _index(self, oid: int) -> ViewIndex:
        ((name, rest, columns),) = self._ask(_INDEX, oid)
        return ViewIndex(name, rest, tuple(columns))

    # ---- answering

    def begin(self, tables: Sequence[str]) -> frozenset[Hashable]:
        # Writers are open transactions, whose commits the snapshot may miss although they are
        # logged.
        writers = self.writers(tables)
        self._ask("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT")
        return writers

    def log_position(self) -> Hashable:
        return tuple(self._ask(_LOG_POSITION)[0])

    def has_replayed(self, position: Any) -> bool:
        *identity, lsn = self._ask(_LOG_POSITION)[0]
        if identity != [*position[:-1]]:
            raise SourceError("The replica is no physical standby of the view's source database")
        return bool(lsn >= position[-1])

    def writers(self, tables: Sequence[str]) -> frozenset[Hashable]:
        return frozenset(self._ask(_WRITERS, [name.rpartition(".")[2] for name in tables]))

    def begin_at_cutoff(self, tables: Sequence[str]) -> SnapshotPosition:
        self._ask("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
        return SnapshotPosition(snapshot=str(self.version()))

    def version(self) -> Hashable:
        return str(self._ask("SELECT pg_current_snapshot()::text")[0][0])

    def write_counts(self, tables: Collection[str], ignored: Collection[str]) -> Hashable:
        counts = self._ask(_WRITE_COUNTS, [*tables], ANY_TABLE in tables, [*ignored])
        return counts[0][0] or self.version()

    def definitions_version(self) -> Hashable:
        return str(self._ask(_DEFINITIONS_HASH)[0][0])

    def answer(self, query: str) -> SourceAnswer:
        self._ask("SAVEPOINT aegis")
        try:
            return self._answer(query)
        except import_driver().Error:
            if not self._connection.closed:
                self._ask("ROLLBACK TO aegis")
            raise

    def _answer(self, query: str) -> SourceAnswer:
        extensions = import_driver().extensions
        texts = extensions.new_type(tuple(extensions.string_types), "TEXTS", lambda text, _: text)
        with closing(self._connection.cursor()) as cursor:
            extensions.register_type(texts, cursor)
            cursor.execute(query)
            rows = cursor.fetchall()
            return SourceAnswer(tuple(map(self._column, cursor.description)), rows)

    def _column(self, description: Any) -> ResultColumn:
        oid = description.type_code
        kind = self._objects.type(oid)
        brackets = "[]" * kind.title.endswith("[]")
        item = self._objects.type(kind.item) if brackets else kind
        types = TypeTable()
        if brackets:
            types.add(oid, base=0, element=item.oid)
        is_portable = item.oid < FIRST_USER_OID and not item.is_pseudo
        declared = item.title if is_portable and not item.name.startswith("reg") else "text"
        duckdb = ANY_DECIMAL if item.name == "numeric" else DUCKDB_TYPES.get(item.name, "VARCHAR")
        if kind.name == "numeric" and (description.precision or 0) in range(1, 1001):
            digits, scale = description.precision, description.scale
            declared += f"({digits},{scale})" * (scale <= digits)
            duckdb = f"DECIMAL({digits},{scale})" if scale <= digits <= DIGITS_MAX else duckdb
        elif kind.name in ("varchar", "bpchar") and description.internal_size > 0:
            declared += f"({description.internal_size})"
        elif item.name in ("bpchar", "bit"):  # without a length, their usual names mean one
            declared = {"bpchar": "bpchar", "bit": '"bit"'}[item.name]
        read = partial(_plain, types.converter(oid))
        return ResultColumn(description.name, declared + brackets, duckdb + brackets, read)


def _plain(convert: Any, text: str) -> Any:
    """Return a value as a translated view has it."""

    def plain(value: Any) -> Any:
        if isinstance(value, list):
            return [*map(plain, value)]
        if isinstance(value, JsonText):
            return verbatim.document(value)
        return str(value) if isinstance(value, UUID) else value

    value = convert(text)
    # A list has no lower bound, so an array that does not begin at 1 stays text.
    return text if isinstance(value, list) and text.startswith("[") else plain(value)


def _without_rows(query: str) -> str:
    return f"SELECT * FROM ({query}\n) AS q LIMIT 0"


def _moving_text(query: str) -> str:
    """Return a literal such as 'today', which the server replaces by a constant."""
    texts = (each.text for each in lexemes_in(query, POSTGRES) if each.kind == "text")
    return next((text for text in texts if text[1:-1].strip().lower() in _MOVING_TEXTS), "")
