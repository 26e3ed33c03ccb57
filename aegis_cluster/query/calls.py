"""Implements an engine's SQL and table calls, which check their arguments and work in a thread."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics import arguments
from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.search import start_of
from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.query.source import ClusterSource

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.read.scan import OnProgress
    from aegis_cluster.client.read.search import Since
    from aegis_cluster.client.session import Session


log = logging.getLogger(__name__)


async def answer[T](
    session: Session,
    query: str,
    parameters: Any,
    timeout: Timeout,
    on_progress: OnProgress | None,
    take: Callable[[Any], T],
    types: Mapping[str, str] | None = None,
    *,
    as_stored: bool = False,
) -> tuple[T, list[str]]:
    """Run a query; see `sql.run_query`."""
    arguments.instance(query, str, "query", "give SQL as text")
    if not arguments.is_unicode(query):
        raise Misuse("The query is not text that UTF-8 can encode.")
    if not isinstance(parameters, list | tuple | dict | None):
        raise Misuse(f"parameters is {parameters!r:.60}; give a list, or a dict of names.")
    check_types(types)
    require("duckdb")
    source = ClusterSource(session, timeout, on_progress, as_stored=as_stored)

    def work() -> tuple[T, list[str]]:
        from aegis_cluster.query.sql import run_query  # takes most of a second

        return run_query(source, query, parameters, take, types=types)

    return await source.run(work)


async def table_of(
    session: Session,
    topic: str,
    columns: Sequence[str] | None,
    start: Since,
    timeout: Timeout,
    on_progress: OnProgress | None,
    types: Mapping[str, str] | None,
    *,
    as_stored: bool = False,
) -> Any:
    """Read a topic into an Arrow table."""
    topic = arguments.name(topic)
    first = start_of(start)
    if columns is not None:
        hint = "give a list of names"
        names = arguments.iterable(columns, "columns", hint)
        columns = list(dict.fromkeys(arguments.instance(n, str, "A column", hint) for n in names))
    if first == Offset.LATEST:
        raise Misuse('A table has no messages after "latest"; give an earlier start.')
    check_types(types)
    require()
    source = ClusterSource(session, timeout, on_progress, as_stored=as_stored)

    def work() -> Any:
        from aegis_cluster.query.bounds import Bounds
        from aegis_cluster.query.table import whole_table

        offset = first.number if first.time_ms is None else None
        bounds = Bounds(None, offset, None, first.time_ms)
        return with_remarks(*whole_table(source, topic, columns, bounds, types))

    return await source.run(work)


def with_remarks(table: Any, remarks: list[str]) -> Any:
    """Log the warnings about a result ("remarks"), and add them to the table's metadata."""
    for remark in remarks:
        log.warning("%s", escape_controls(remark))
    return table.replace_schema_metadata({"remarks": json.dumps(remarks)}) if remarks else table


def check_types(types: object) -> None:
    if types is not None and not (
        isinstance(types, Mapping)
        and all(isinstance(each, str) for each in (*types, *types.values()))
    ):
        raise Misuse(f'types is {types!r:.60}; give a dict such as {{"price": "DECIMAL(10,2)"}}.')


def require(*modules: str) -> None:
    for name in ("numpy", "pyarrow", *modules):
        if find_spec(name) is None:
            raise ConfigError(f"Tables and SQL need {name}: {install_command('sql')}.")
