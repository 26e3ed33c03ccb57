"""Reads the rows of a Parquet file as JSON objects, with pyarrow.

Numbers, text, lists and nested records stay what they are. A value that JSON does not have becomes
text that loses nothing, or null if it stands for a missing one.

The file must be seekable, so it can be neither a pipe nor compressed as a whole ("packed").
"""

from __future__ import annotations

import importlib
import math
from base64 import b64encode
from collections import Counter
from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cli.records.row import BadInput, Row
from aegis_cluster.cli.records.table import shortened
from aegis_cluster.wire.exact_json import with_types
from aegis_cluster.wire.types import types_of

if TYPE_CHECKING:
    from aegis_cluster.cli.records.source import Source

ROW: Final = "row"
NOT_A_NUMBER: Final = "NaN became null"
INFINITE: Final = "infinite number became text"
BINARY: Final = "binary value became text in base64"
_BATCH_ROWS: Final = 1_024


def parquet_rows(source: Source, first: int) -> Iterator[Row]:
    """The rows from the one with that number on. Raises `BadInput`."""
    if not source.is_parquet:
        raise BadInput("is not a Parquet file on a disk; a pipe or a packed one cannot be read")
    try:
        arrow, parquet = map(importlib.import_module, ("pyarrow", "pyarrow.parquet"))
    except ImportError:
        raise BadInput("is a Parquet file; to read it, run `pip install pyarrow`") from None
    number = 0
    remarks = list[str]()
    try:
        file = parquet.ParquetFile(source.raw)
        names = file.schema_arrow.names
        total = file.metadata.num_rows
        if twice := sorted(name for name, count in Counter(names).items() if count > 1):
            raise BadInput(f"has the columns {shortened(map(repr, twice))} twice")
        if first > total + 1:
            raise BadInput(f"there is no row {first}; the input ends with row {total}")
        source.form = f"Parquet, {len(names)} column{'' if len(names) == 1 else 's'}"
        for batch in file.iter_batches(_BATCH_ROWS):
            for values in zip(*map(_values, batch.columns), strict=True):
                number += 1
                if number >= first:
                    row = _declared(dict(zip(names, values, strict=True)), remarks)
                    source.remark(remarks, number)
                    yield Row(number, row, len(str(row)), unit=ROW)
            source.position = (source.size or 0) * number // max(total, 1)
    except (arrow.ArrowException, OSError, ValueError, OverflowError) as error:
        why = str(error).strip().rstrip(".")
        what = f"is a Parquet file that cannot be read ({why:.200}); write it again"
        raise BadInput(what, number + 1 if number else None, unit=ROW) from error


def _values(column: Any) -> list[Any]:
    try:
        values: list[Any] = column.to_pylist()
    except ValueError, OverflowError:  # times that `datetime` cannot hold, such as nanoseconds
        values = column.cast("string").to_pylist()
    return values


def _declared(row: dict[str, Any], remarks: list[str]) -> Any:
    """Convert a row to JSON, and attach its column types under "model", as for a dataclass payload.
    SQL queries then get the types, and untyped readers get text.
    """
    types = types_of(row)
    return with_types(_as_json(row, remarks), {"model": types} if types else None)


def _as_json(value: Any, remarks: list[str]) -> Any:
    match value:
        case None | str() | int():
            return value
        case float() if math.isfinite(value):
            return value
        case float():
            remarks.append(NOT_A_NUMBER if math.isnan(value) else INFINITE)
            return None if math.isnan(value) else str(Decimal(value))
        case dict():
            return {name: _as_json(item, remarks) for name, item in value.items()}
        case list() | tuple():
            return [_as_json(item, remarks) for item in value]
        case bytes():
            remarks.append(BINARY)
            return b64encode(value).decode()
    return _as_text(value)


def _as_text(value: object) -> str:
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        nanoseconds = value // timedelta(microseconds=1) * 1000 + getattr(value, "nanoseconds", 0)
        return f"{'-' * (nanoseconds < 0)}PT{Decimal(abs(nanoseconds)).scaleb(-9).normalize():f}S"
    return f"{value:f}" if isinstance(value, Decimal) else str(value)
