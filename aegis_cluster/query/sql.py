"""Runs a query in DuckDB, which reads topics as Arrow's data sets.

DuckDB tells a data set which columns it needs and which conditions the rows have to meet. So only
these fields are decoded, and only these offsets fetched.
"""

from __future__ import annotations

import atexit
import shutil
from contextlib import closing, suppress
from functools import cache
from tempfile import mkdtemp
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, TypeVar

import duckdb
import pyarrow as pa
import pyarrow.dataset as ds

from aegis_cluster.errors import Forbidden, InvalidTopic, Misuse, QueryFailed, TopicNotFound
from aegis_cluster.query.bounds import Bounds, bounds_of, named_in
from aegis_cluster.query.statement import parsed
from aegis_cluster.query.table import Table, until_it_fits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from aegis_cluster.query.source import Topics
    from aegis_cluster.query.statement import Statement

T = TypeVar("T")

_SETTINGS: Final = {
    "autoinstall_known_extensions": False,  # it would download code
    "python_enable_replacements": False,  # a name would find a variable of this module
}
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
_RESULT_ROWS: Final = 16_384


class _DataSet(ds.Dataset):  # type: ignore[misc]  # pyarrow has no types
    """A table with the two members of a data set that DuckDB uses."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._schema = table.schema

    @property
    def schema(self) -> Any:
        return self._schema

    def scanner(self, columns: Sequence[str] | None = None, filter: Any = None) -> Any:
        wanted = list(columns or self._schema.names)
        needed = list(dict.fromkeys([*wanted, *named_in(filter, self._schema.names)]))
        bounds = bounds_of(filter, self._schema, self._table.ranges)

        def batches() -> Iterator[Any]:
            for batch in self._table.batches(needed, bounds):
                if filter is None:
                    yield batch.select(wanted)
                else:
                    yield from pa.table(batch).filter(filter).select(wanted).to_batches()

        schema = pa.schema([self._schema.field(name) for name in wanted])
        # Arrow's own scanner reads ahead without a limit.
        return SimpleNamespace(
            to_reader=lambda: pa.RecordBatchReader.from_batches(schema, batches())
        )


def run_query(
    source: Topics,
    text: str,
    parameters: Any,
    take: Callable[[Any], T],
    *,
    confined_to: int | None = None,
) -> T:
    """Run a query in this thread, and return what `take` makes of its result.

    take: gets a `RecordBatchReader`. If that fails, it may be called again, and begins anew.
    confined_to: it has only the topics, and so many bytes of memory.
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
            return _result(connection, statement, source, parameters, take)
        except (duckdb.Error, OSError, pa.ArrowException) as error:
            raise QueryFailed(f"The query has failed. {_sentence(error)}") from error


@cache
def _database(confined_to: int | None) -> Any:
    """Opening one takes as long as a short query. Each query has its own connection and tables."""
    spill = "" if confined_to else mkdtemp(prefix="aegis-sql-")
    if spill:
        atexit.register(shutil.rmtree, spill, ignore_errors=True)
    settings: Any = _SETTINGS | {"temp_directory": spill}
    database = duckdb.connect(config=settings)
    database.execute("SET GLOBAL TimeZone = 'UTC'")
    if confined_to:
        database.execute(f"SET memory_limit = '{confined_to} bytes'; {_CONFINING}")
    return database


def type_names(schema: Any) -> list[str]:
    """DuckDB's names for the types of these columns."""
    empty = pa.Table.from_batches([], pa.schema((str(n), t) for n, t in enumerate(schema.types)))
    return list(map(str, duckdb.from_arrow(empty).types))


def _interrupt(connection: Any) -> None:
    with suppress(duckdb.ConnectionException):  # it has ended
        connection.interrupt()


def _tables(source: Topics, statement: Statement) -> tuple[dict[str, Table], dict[str, Exception]]:
    """The topics that the query names, and the error for each other name, unless it is a file."""
    tables: dict[str, Table] = {}
    others: dict[str, Exception] = {}
    for name in statement.tables:
        try:
            table = Table(source, name, statement.columns, wants_all=statement.has_star)
        except (TopicNotFound, InvalidTopic):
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


def _result(
    connection: Any,
    statement: Statement,
    source: Topics,
    parameters: Any,
    take: Callable[[Any], T],
) -> T:
    tables, others = _tables(source, statement)

    def read() -> T:
        for name, table in tables.items():
            connection.register(name, _DataSet(table))
        return take(connection.sql(statement.text, params=parameters).to_arrow_reader(_RESULT_ROWS))

    try:
        if not statement.describes:
            with suppress(duckdb.BinderException):  # older records may have that column or type
                return until_it_fits(tables.values(), read)
        for table in tables.values():
            table.survey(Bounds())
        return until_it_fits(tables.values(), read)
    except duckdb.CatalogException as error:
        for name, why in others.items():
            if f"name {name} does not exist" in str(error):
                raise why from error
        for name in statement.tables:
            if "." in name and name in tables and f'"{name}"' not in statement.text:
                raise Misuse(f'Write the name of this topic in double quotes: "{name}".') from error
        raise
    except duckdb.BinderException as error:
        for name, table in tables.items():
            if not table.has_fields:
                hint = f"{name} has no message whose fields can be read."
                raise QueryFailed(f"The query has failed. {hint} {_sentence(error)}") from error
        raise


def _sentence(error: Exception) -> str:
    """DuckDB's words, without its copy of the query."""
    return " ".join(str(error).split("\n\nLINE")[0].split())
