"""Writes the result of a query as JSON, CSV or Parquet.

In CSV, text stays text: a formula gets an apostrophe, and what an import would take for a number or
for null is in quotes.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, BinaryIO, Final

from aegis_cluster.basics.text.cells import guarded
from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.client.message_json import jsonable
from aegis_cluster.wire import exact_json

_SEPARATOR: Final = re.compile(r'[,;\t"\r\n]')
"""A spreadsheet may also split at semicolons or tabs, and find a formula behind one."""
_NOT_TEXT: Final = re.compile(
    r"[-+(\u2212\s]*([.\d]+(e[-+]?\d+)?|true|false)?[-)\s]*", re.IGNORECASE
)
_EMPTY: Final = '""'


def rows_of(result: Any, decimal: type = str) -> Iterator[tuple[Any, ...]]:
    """The rows of a `RecordBatchReader`, with values that JSON has.

    decimal: gets the digits of each decimal fraction.
    """
    for batch in result:
        yield from zip(*(_values(column, decimal) for column in batch.columns), strict=True)


def _values(column: Any, decimal: type) -> list[Any]:
    try:
        return [_plain(value, decimal) for value in column.to_pylist(maps_as_pydicts="lossy")]
    except OverflowError, TypeError, ValueError:  # such as the date 'infinity'
        return list(map(_value, column, _texts(column).to_pylist(), strict=False))


def _value(scalar: Any, text: str) -> Any:
    try:
        return _plain(scalar.as_py(maps_as_pydicts="lossy"))
    except OverflowError, TypeError, ValueError:
        return text


def _texts(column: Any) -> Any:
    """DuckDB's text for values that Python or Parquet does not have."""
    import duckdb
    import pyarrow as pa

    with duckdb.cursor() as connection:
        connection.execute("SET TimeZone = 'UTC'")
        table = connection.from_arrow(pa.table({"item": column})).project("item::VARCHAR")
        return table.to_arrow_table()[0].combine_chunks()


def names_of(result: Any) -> list[str]:
    """The names of the columns, all different."""
    names: dict[str, None] = {}
    for name in result.schema.names:
        others = (f"{name}_{number}" for number in range(2, len(names) + 2))
        names[next(each for each in (name, *others) if each not in names)] = None
    return list(names)


def _plain(value: Any, decimal: type = str) -> Any:
    match value:
        case None | bool() | int() | str():
            return value
        case float():
            return value if math.isfinite(value) else str(value)
        case Decimal():  # a sum of whole numbers is one
            return int(value) if value.as_tuple().exponent == 0 else decimal(f"{value:f}")
        case date() | time():
            return value.isoformat().replace("+00:00", "Z")
        case bytes():
            return jsonable(value)
        case dict():
            return {str(name): _plain(item, decimal) for name, item in value.items()}
        case list():
            return [_plain(item, decimal) for item in value]
    if hasattr(value, "months"):  # an interval
        rest = timedelta(days=value.days, microseconds=value.nanoseconds // 1000)
        return f"{value.months} months, {rest}" if value.months else str(rest)
    return str(value)


def text_of(value: Any) -> str:
    """A value of `rows_of` for a cell."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _cell(value: Any, is_text: bool = False) -> str:
    if value is None:
        return ""
    text = guarded(text_of(value))
    needs_quotes = _SEPARATOR.search(text) or (is_text and _NOT_TEXT.fullmatch(text))
    return '"{}"'.format(text.replace('"', '""')) if needs_quotes else text


def write_csv(result: Any, file: BinaryIO) -> int:
    """Write a result as CSV, and return the number of rows."""
    from pyarrow import types

    def write(cells: Iterable[str]) -> None:  # the csv module cannot quote single cells
        file.write(f"{','.join(cells)}\r\n".encode())

    are_text = [
        types.is_string(kind) or types.is_large_string(kind) for kind in result.schema.types
    ]
    # An import skips an empty row. Quotes mark it, and mean null in a column that is not text.
    empty_row = [""] * len(are_text)
    empty_row[are_text.index(False) if False in are_text else 0] = _EMPTY
    write(_cell(name, not name) for name in names_of(result))
    count = 0
    for row in rows_of(result):
        cells = list(map(_cell, row, are_text, strict=False))
        write(cells if any(cells) else empty_row)
        count += 1
    return count


def write_json_lines(result: Any, file: BinaryIO, *, as_numbers: bool = False) -> int:
    """Write a result as JSON, and return the number of rows.

    as_numbers: decimals are numbers with all their digits, so that an import compares them as
        such. Otherwise they are strings, which no reader rounds.
    """
    names = names_of(result)
    count = 0
    for row in rows_of(result, exact_json.Number if as_numbers else str):
        fields = dict(zip(names, row, strict=True))
        line = exact_json.text_of(fields) if as_numbers else json.dumps(fields, ensure_ascii=False)
        file.write(f"{escape_controls(line)}\n".encode())
        count += 1
    return count


def write_parquet(result: Any, file: BinaryIO) -> int:
    import pyarrow as pa
    from pyarrow import parquet

    names = names_of(result)
    count = 0
    types = [kind if _is_in_parquet(kind) else pa.string() for kind in result.schema.types]
    schema = pa.schema(zip(names, types, strict=True))
    with parquet.ParquetWriter(file, schema) as writer:
        for batch in result:
            columns = [
                each if _is_in_parquet(each.type) else _texts(each) for each in batch.columns
            ]
            writer.write_batch(pa.RecordBatch.from_arrays(columns, schema=schema))
            count += len(batch)
    return count


def _is_in_parquet(kind: Any) -> bool:
    from pyarrow import types

    parts = (kind.field(number).type for number in range(kind.num_fields))
    return not (types.is_interval(kind) or types.is_union(kind)) and all(map(_is_in_parquet, parts))


WRITERS: Final = {"csv": write_csv, "json": write_json_lines, "parquet": write_parquet}
