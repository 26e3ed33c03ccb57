"""Reads the rows of a materialized view from its topic; see `wire.view_topics`.

The record with the key `HEADER` lists the columns, and voids all earlier rows. Each other record is
one row, as a JSON list of texts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import duckdb
import msgspec
import pyarrow as pa

from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.query.bounds import Bounds
from aegis_cluster.query.records import Records
from aegis_cluster.wire.view_topics import ANY_DECIMAL, HEADER, columns_in

if TYPE_CHECKING:
    from aegis_cluster.query.source import Topics

_TEXTS: Final = msgspec.json.Decoder(list[str | None]).decode
_PAGE_ROWS: Final = 10_000
_DIGITS_MAX: Final = 38


def view_rows(connection: Any, source: Topics, topic: str, name: str) -> Any:
    """Return a relation with the view's last committed result. Raises `Misuse`, `CorruptRecord`."""
    header, values = _latest(Records(source, topic))
    if header is None:
        raise Misuse(f"View {name} has no result yet. Ask again once its first load has ended.")
    try:
        if not (columns := columns_in(header)):
            raise Misuse(f"View {name} was removed from its application.")
        schema = pa.schema((f"c{number}", pa.string()) for number in range(len(columns)))
        pages = (values[at : at + _PAGE_ROWS] for at in range(0, len(values), _PAGE_ROWS))
        batches = [
            pa.record_batch([*zip(*map(_TEXTS, page), strict=True)], schema) for page in pages
        ]
    except (msgspec.DecodeError, ValueError) as error:
        raise CorruptRecord(f"Another program has written to {topic}: {error}.") from error
    texts = connection.from_arrow(pa.Table.from_batches(batches, schema))
    kinds = [
        _decimal_for(texts, text) if kind == ANY_DECIMAL else kind
        for text, (_, kind) in zip(schema.names, columns, strict=True)
    ]
    typed = (
        duckdb.ColumnExpression(text).cast(connection.sqltype(kind)).alias(column)
        for text, (column, _), kind in zip(schema.names, columns, kinds, strict=True)
    )
    return texts.select(*typed)


def _decimal_for(texts: Any, column: str) -> str:
    """Return a DECIMAL that holds all values of a column, or else DOUBLE."""
    whole, scale, is_plain = texts.aggregate(
        f"max(length(split_part(ltrim({column}, '-0'), '.', 1))),"
        f" max(length(split_part({column}, '.', 2))),"
        rf" bool_and(regexp_full_match({column}, '-?\d+(\.\d+)?'))"
    ).fetchall()[0]
    fits = is_plain and whole + scale <= _DIGITS_MAX
    return f"DECIMAL({_DIGITS_MAX}, {scale})" if fits else ANY_DECIMAL


def _latest(records: Records) -> tuple[bytes | None, list[bytes]]:
    """Return the last header, and the last value of each key after it."""
    header = None
    values: dict[bytes, bytes] = {}
    for part in records.parts(records.ranges, Bounds()):
        keys = part.rows.keys.array.to_pylist()
        for key, value in zip(keys, part.rows.values.array.to_pylist(), strict=True):
            if key == HEADER:
                header = value
                values = {}
            elif value is None:
                values.pop(key, None)
            else:
                values[key] = value
    return header, [*values.values()]
