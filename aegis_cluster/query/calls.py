"""The calls of an engine, which check their arguments and then work in a thread."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.search import start_of
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.query.source import Source

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.read.scan import OnProgress
    from aegis_cluster.client.read.search import Since
    from aegis_cluster.client.session import Session

T = TypeVar("T")


async def answer(
    session: Session,
    query: str,
    parameters: Any,
    timeout: Timeout,
    on_progress: OnProgress | None,
    take: Callable[[Any], T],
) -> T:
    """Run a query; see `sql.run_query`."""
    arguments.instance(query, str, "query", "give SQL as text")
    if not arguments.is_unicode(query):
        raise Misuse("The query is not text that UTF-8 can encode.")
    if not isinstance(parameters, list | tuple | dict | None):
        raise Misuse(f"parameters is {parameters!r:.60}; give a list, or a dict of names.")
    require("duckdb")
    source = Source(session, timeout, on_progress)

    def work() -> T:
        from aegis_cluster.query.sql import run_query  # takes most of a second

        return run_query(source, query, parameters, take)

    return await source.run(work)


async def table_of(
    session: Session,
    topic: str,
    columns: Sequence[str] | None,
    start: Since,
    timeout: Timeout,
    on_progress: OnProgress | None,
) -> Any:
    """Read a topic into an Arrow table."""
    topic, first = arguments.name(topic), start_of(start)
    if columns is not None:
        hint = "give a list of names"
        names = arguments.many(columns, "columns", hint)
        columns = list(dict.fromkeys(arguments.instance(n, str, "A column", hint) for n in names))
    if first == Offset.LATEST:
        raise Misuse('A table has no messages after "latest"; give an earlier start.')
    require()
    source = Source(session, timeout, on_progress)

    def work() -> Any:
        from aegis_cluster.query.bounds import Bounds
        from aegis_cluster.query.table import whole_table

        offset = first.number if first.time_ms is None else None
        return whole_table(source, topic, columns, Bounds(None, offset, None, first.time_ms))

    return await source.run(work)


def require(*modules: str) -> None:
    for name in ("numpy", "pyarrow", *modules):
        if find_spec(name) is None:
            raise ConfigError(f"Tables and SQL need {name}: pip install 'aegis-cluster[sql]'.")
