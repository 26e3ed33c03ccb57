"""Checks whose a sink's table is, and whether it can take the sink's results.

The database's table of offsets has the number of pages from each task, and the *history* that these
belong to: the generation of the deployment in which the sink began.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from aegis_cluster.cdc.targets.target import OFFSETS
from aegis_cluster.errors import SourceError
from aegis_cluster.stream.common.advice import RESET_CAVEAT
from aegis_cluster.stream.sinks.table_sink import WINDOW_COLUMNS

if TYPE_CHECKING:
    from aegis_cluster.stream.sinks.table_sink import TableSink
    from aegis_cluster.stream.sinks.targets import SinkTarget

HISTORY: Final = -1
"""Takes the place of a partition's number in the table of offsets."""


def offsets_key(table: str, application_id: str) -> str:
    """Return the name of a sink's offsets. No feed has a colon in its name."""
    return f"sink:{quote(table, safe='')}/{application_id}"


def offsets_of(target: SinkTarget, sink: TableSink, application_id: str) -> dict[int, int]:
    """Return a sink's offsets by partition. Raises `SourceError` if its table is another's."""
    key = offsets_key(target.spelled(sink.table), application_id)
    offsets = target.offsets(key.partition("/")[0])
    if others := {name for name, _ in offsets} - {key}:
        other = min(others)
        raise SourceError(
            f"Table {sink.table} belongs to {other.partition('/')[2]!r}. To take it over, stop"
            f" that application, empty the table, and run: DELETE FROM"
            f" {target.named(OFFSETS)} WHERE feed = '{other}'"
        )
    return {number: offset for (_, number), offset in offsets.items()}


def foreign_rows(target: SinkTarget, table: str, application_id: str) -> SourceError:
    return SourceError(
        f"Table {table} has rows that {application_id} has not written, and that would stay. Name"
        " another table, keep them with keep_rows=True, or, if nothing else uses the table, run:"
        f" DELETE FROM {target.named(table)}"
    )


def require_windows(target: SinkTarget, table: str, application_id: str) -> None:
    """Raise `SourceError` for a table in which the results of windows would replace each other."""
    key = target.key_of(table)
    if key and not any(WINDOW_COLUMNS[0] in each for each in target.unique_keys(table)):
        raise SourceError(
            f"Table {table} has one row for each ({', '.join(key)}), but each window has its own"
            f" result. Drop it and run `aegis stream reset {application_id}`, or add"
            f" {' and '.join(WINDOW_COLUMNS)} to its key. To keep only the last window of each key,"
            f" call to_table() before the sink. {RESET_CAVEAT}"
        )


def lost_position(table: str, application_id: str) -> str:
    return (
        f"Table {table} is not where the application has left it: it was dropped, or the database"
        " or the cluster was replaced or restored. Stop the workers, and run `aegis stream reset"
        f" {application_id}`, which computes the table again. {RESET_CAVEAT}"
    )
