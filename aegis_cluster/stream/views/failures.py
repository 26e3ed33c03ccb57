"""Says what DuckDB's errors mean for a view."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import duckdb
import pyarrow as pa

from aegis_cluster.errors import StorageFailed
from aegis_cluster.query.trees import error_message_of

# The errors of memory and files, which no row or query causes.
RESOURCE_ERRORS: Final = (
    duckdb.OutOfMemoryException,
    duckdb.IOException,
    duckdb.FatalException,
    duckdb.SerializationException,
)
# The generated parts of table names, which are removed from messages.
_OWN_NAME: Final = re.compile(r"#v[0-9a-f]+_r\d+|\.#messages")


class ViewError(Exception):
    """A query does not fit its tables, or fails at their values.

    rows: the sequence number of each row that is known to cause it, by the number of its input.
    """

    def __init__(self, text: str, rows: Mapping[int, int] | None = None) -> None:
        super().__init__(text)
        self.rows = rows


class FileFailed(StorageFailed):
    """DuckDB cannot read or write its file."""


class QueryFailed(ViewError):
    """DuckDB has failed while it has computed a view."""


@contextmanager
def explained(kind: type[ViewError] = ViewError) -> Iterator[None]:
    """Turn DuckDB's errors into a `ViewError`, or into `StorageFailed` for what no other row or
    query would mend."""
    try:
        yield
    except duckdb.OutOfMemoryException as error:
        raise StorageFailed("A view needs more memory than it has. Raise view_memory.") from error
    except (*RESOURCE_ERRORS, OSError) as error:
        raise FileFailed(
            f"The files of a view cannot be used: {error_message_of(error)}"
        ) from error
    except (duckdb.Error, ValueError, OverflowError, RecursionError, pa.ArrowException) as error:
        raise kind(_OWN_NAME.sub("", error_message_of(error)).rstrip(".!")) from error
