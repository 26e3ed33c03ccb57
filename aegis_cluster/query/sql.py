"""Runs a query in DuckDB, which reads topics as Arrow's data sets.

DuckDB passes to a data set which columns it needs and which conditions the rows have to meet. So
only these fields are decoded, and only these offsets fetched.

Column types are inferred from a sample, and the query is repeated until the records confirm them.
Remarks are the warnings that come with a result.
"""

from __future__ import annotations

import atexit
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import cache, partial
from tempfile import mkdtemp
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import duckdb
import pyarrow as pa
import pyarrow.dataset as ds

from aegis_cluster.errors import Forbidden, InvalidTopic, Misuse, QueryFailed, TopicNotFound
from aegis_cluster.query import captured, derived
from aegis_cluster.query.bounds import bounds_of, named_in
from aegis_cluster.query.records import Records
from aegis_cluster.query.statement import TOPICS_TABLE, parsed
from aegis_cluster.query.table import TopicTable, until_confirmed
from aegis_cluster.query.trees import SETTINGS, error_message_of
from aegis_cluster.query.wanted import WantedColumns, types_by_topic

if TYPE_CHECKING:
    from aegis_cluster.query.shapes import Path
    from aegis_cluster.query.source import Topics
    from aegis_cluster.query.statement import Statement

T = TypeVar("T")
type _Field = tuple[TopicTable, Path]

_FEWER_PLACES: Final = (
    " A decimal has 38 digits, and a column keeps the most decimal places of its values. Cast it to"
    " fewer, as in `sum(price::DECIMAL(18,4))`, or declare that type."
)
_CONFINING: Final = """
    SET threads = 2;
    SET autoload_known_extensions = false;
    SET allow_community_extensions = false;
    SET allow_persistent_secrets = false;
    SET secret_directory = '';
    SET enable_external_access = false;
    SET disabled_filesystems = 'LocalFileSystem';
    SET lock_configuration = true
"""
_PURE_FUNCTIONS: Final = {"range", "generate_series", "unnest", "repeat", "json_each", "json_tree"}
"""The functions for FROM that only compute. Others set up logs, or run SQL that is not parsed."""
_OF_CASTS: Final = (duckdb.ConversionException, duckdb.InvalidInputException)
_OF_WRONG_COLUMNS: Final = (
    duckdb.BinderException, duckdb.DataError, duckdb.InvalidInputException, OSError,
)  # fmt: skip
"""Arrow makes the last of an error while it reads the result."""
_RESULT_ROWS: Final = 16_384


class _DataSet(ds.Dataset):  # type: ignore[misc]  # pyarrow has no types
    """A table with the two members of a data set that DuckDB uses."""

    def __init__(self, table: TopicTable) -> None:
        self._table = table
        self._schema = table.schema
        self._built_in = table.built_in
        self._used = list(filter(table.may_read, self._schema.names))

    @property
    def schema(self) -> Any:
        return self._schema

    def scanner(self, columns: Sequence[str] | None = None, filter: Any = None) -> Any:
        wanted = list(columns or self._schema.names)
        needed = list(dict.fromkeys([*wanted, *named_in(filter, self._used)]))
        bounds = bounds_of(filter, self._schema, self._table.ranges, self._built_in)

        def batches() -> Iterator[Any]:
            for batch in self._table.batches(pa.schema(map(self._schema.field, needed)), bounds):
                if filter is None:
                    yield batch.select(wanted)
                else:
                    yield from pa.table(batch).filter(filter).select(wanted).to_batches()

        schema = pa.schema([self._schema.field(name) for name in wanted])
        # Arrow's own scanner reads ahead without a limit.
        return SimpleNamespace(
            to_reader=lambda: pa.RecordBatchReader.from_batches(schema, batches())
        )


def run_query[T](
    source: Topics,
    text: str,
    parameters: Any,
    take: Callable[[Any], T],
    *,
    types: Mapping[str, str] | None = None,
    confined_to: int | None = None,
    on_types: Callable[[list[str]], object] = lambda _: None,
) -> tuple[T, list[str]]:
    """Run a query in this thread. Returns what `take` makes of its result, and the remarks.

    take: gets a `RecordBatchReader`. It may be called again, and then begins anew.
    confined_to: it has only the topics, and so many bytes of memory.
    on_types: gets the SQL types of the columns before each `take`; Arrow has some only as text.

    Raises `Misuse`, `TopicNotFound`, `QueryFailed`, and the errors of reading.
    """
    with closing(_database(confined_to).cursor()) as connection:
        source.interrupt = lambda: _interrupt(connection)
        try:
            if not confined_to:
                connection.execute("SET enable_progress_bar = false")
            statement = parsed(connection, text)
            if confined_to and (others := sorted(statement.functions - _PURE_FUNCTIONS)):
                raise Misuse(f"A query through HTTP reads only topics, and has no {others[0]}.")

            def take_from(relation: Any) -> T:
                on_types(list(map(str, relation.types)))
                with relation.to_arrow_reader(_RESULT_ROWS) as result:
                    return take(result)

            return _result(connection, statement, source, parameters, types or {}, take_from)
        except (duckdb.Error, OSError, pa.ArrowException) as error:
            reason = error_message_of(error)
            if "DECIMAL(38" in reason or "Overflow in HUGEINT" in reason:
                reason += _FEWER_PLACES
            raise QueryFailed(f"The query has failed. {reason}") from error


@cache
def _database(confined_to: int | None) -> Any:
    """Opening one takes as long as a short query. Each query has its own connection and tables."""
    spill = "" if confined_to else mkdtemp(prefix="aegis-sql-")
    if spill:
        atexit.register(shutil.rmtree, spill, ignore_errors=True)
    settings: Any = SETTINGS | {"temp_directory": spill}
    database = duckdb.connect(config=settings)
    database.execute("SET GLOBAL TimeZone = 'UTC'")
    if confined_to:
        database.execute(f"SET memory_limit = '{confined_to} bytes'; {_CONFINING}")
    return database


def _interrupt(connection: Any) -> None:
    with suppress(duckdb.ConnectionException):  # it has ended
        connection.interrupt()


def _topics(
    source: Topics, statement: Statement
) -> tuple[dict[str, Records], dict[str, Exception]]:
    """The topics that the query names, and the error for each other name, unless it is a file."""
    tables: dict[str, Records] = {}
    others: dict[str, Exception] = {}
    for name in (name for name in statement.tables if name != TOPICS_TABLE):
        try:
            table = Records(source, name)
        except TopicNotFound, InvalidTopic:
            others[name] = TopicNotFound(f"There is no topic {name!r}.", topic=name)
            continue
        except Forbidden as error:
            others[name] = error
            continue
        if twin := next((other for other in tables if other.lower() == name.lower()), None):
            raise Misuse(
                f"SQL cannot tell the topics {twin} and {name} apart. Ask for one of them."
            )
        tables[name] = table
    return tables, others


class _PreparedQuery(NamedTuple):
    connection: Any
    statement: Statement
    parameters: Any
    tables: list[TopicTable]

    def answer(self, take: Callable[[Any], T]) -> tuple[T, list[str]]:
        """A column of a feed has the type that it has in the tables which the query asks for."""
        try:
            answer = self._confirmed(take)
            if (narrow := self._narrowed()) == self:
                return answer
        except _OF_WRONG_COLUMNS:
            if (narrow := self._narrowed()) == self:
                raise
        with suppress(*_OF_WRONG_COLUMNS):
            return narrow._confirmed(take)  # noqa: SLF001
        return self._confirmed(take)

    def _narrowed(self) -> _PreparedQuery:
        # By feed, the database tables that the query asks for.
        of_feeds = self.statement.of_feeds
        return self._replace(tables=[table.narrowed(of_feeds[table.name]) for table in self.tables])

    def _confirmed(self, take: Callable[[Any], T]) -> tuple[T, list[str]]:
        read = partial(self._read, take)
        result = until_confirmed(self.tables, read, self._needs_all, _OF_WRONG_COLUMNS)
        return result, [remark for table in self.tables for remark in table.remarks()]

    def _read(self, take: Callable[[Any], T]) -> T:
        """Declared types were text in release 0.3, and queries for that text still get it."""
        statement = self.statement
        typed = {
            (table, path): name for table in self.tables for path, name in table.text_in_json()
        }
        as_text = [  # DuckDB has this cast only for text, and TRY_CAST would give NULL
            (table, path)
            for (table, path), name in typed.items()
            if name == "timestamptz" and path[-1].lower() in statement.cast_to_time
        ]
        if typed and not self._binds(as_text):
            as_text += self._needed_as_text(list(typed))
        try:
            return self._run(take, as_text)
        except _OF_CASTS:
            cast = [(table, path) for table, path in typed if path[-1].lower() in statement.cast]
            for more in [[column] for column in cast] + [cast] * (len(cast) > 1):
                if not any(table.has_changed or table.failure for table in self.tables):
                    with suppress(duckdb.BinderException, *_OF_CASTS):
                        return self._run(take, as_text + more)
            raise

    def _run(self, take: Callable[[Any], T], as_text: list[_Field]) -> T:
        return take(self._bound(self.statement.explain, as_text))

    def _bound(self, explain: str, as_text: list[_Field]) -> Any:
        for table in self.tables:
            table.show_as_text(frozenset(path for owner, path in as_text if owner is table))
            self.connection.register(table.name, _DataSet(table))
        return self.connection.sql(explain + self.statement.text, params=self.parameters)

    def _binds(self, as_text: list[_Field]) -> bool:
        try:
            with suppress(*_OF_CASTS):
                self._bound("EXPLAIN ", as_text).fetchall()
        except duckdb.BinderException:
            return False
        return True

    def _needed_as_text(self, every: list[_Field]) -> list[_Field]:
        """As few as a query such as `substr(paid, 1, 10)` needs."""
        attempts = [every, *([column] for column in every)]
        needed = next(filter(self._binds, attempts), [])
        for needed_column in list(needed):
            if self._binds(fewer := [other for other in needed if other != needed_column]):
                needed = fewer
        return needed

    def _needs_all(self, table: TopicTable) -> bool:
        statement = self.statement
        return not statement.explain and (
            len(table.scans) < statement.tables[table.name]
            # An OR or NOT mixes fields with partition, offset or time.
            or statement.may_reduce_to_bounds
            # A name that the table lacks may be taken for something else.
            or (statement.binds_elsewhere and table.lacks_names)
        )


def _result[T](
    connection: Any,
    statement: Statement,
    source: Topics,
    parameters: Any,
    types: Mapping[str, str],
    take: Callable[[Any], T],
) -> tuple[T, list[str]]:
    topics, others = _topics(source, statement)
    wanted = WantedColumns(
        statement.columns,
        statement.has_star,
        may_stop=statement.has_limit,
        ordered=statement.ordered,
        may_skip=True,
    )
    of_feeds = statement.of_feeds
    remarks = list[str]()
    # Derived tables are materialized views, and database tables replayed from a feed.
    if of_derived := derived.register(connection, source, others, wanted):
        text = derived.with_whole_names(connection, statement.text, of_derived)
        statement = statement._replace(text=text)
        remarks += [remark for each in of_derived.values() for remark in each]
    for name, records in topics.items():
        captured.check_tables(records, of_feeds[name])
        if records.catalog is not None:
            remarks += captured.remarks(
                records.catalog, of_feeds[name], wanted.names, statement.text
            )
    tables = {
        name: TopicTable(
            topics[name],
            wanted._replace(
                types=declared, tables=of_feeds[name], event_types=statement.event_types[name]
            ),
        )
        for name, declared in types_by_topic(types, topics).items()
    }
    if TOPICS_TABLE in statement.tables:
        connection.register(TOPICS_TABLE, pa.table({"name": pa.array(source.names(), pa.string())}))
    query = _PreparedQuery(connection, statement, parameters, list(tables.values()))
    try:
        result, of_tables = query.answer(take)
    except duckdb.CatalogException as error:
        for name, why in others.items():
            if f"name {name} does not exist" in str(error):
                raise why from error
        for name in statement.tables:
            if "." in name and name in tables and f'"{name}"' not in statement.text:
                raise Misuse(f'Write the name of this topic in double quotes: "{name}".') from error
        raise
    except duckdb.BinderException as error:
        empty = (name for name, table in tables.items() if not table.has_fields)
        hints = [f"{name} has no message whose fields can be read." for name in empty]
        hints += [remark for table in tables.values() for remark in table.remarks()]
        raise QueryFailed(
            " ".join(["The query has failed.", *hints, error_message_of(error)])
        ) from error
    return result, [*of_tables, *remarks]
