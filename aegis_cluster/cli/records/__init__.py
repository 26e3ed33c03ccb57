"""Reads the records of a file (Parquet; CSV, JSON or plain lines, also gzipped) one at a time.

The input is an open `Source` and the name of its format, or "auto". The output is rows, each
of which becomes a message; `Source.read_as` describes the format that was found. Only the
present rows are in memory, so a file may have any size. Progress is counted in bytes of the file on
disk.

The rule it protects: a file is published exactly as it is, or refused. Invalid input (bad UTF-8, a
row with missing fields, broken JSON, an incomplete gzip stream) raises an error with the line's
number; nothing is skipped, guessed or replaced silently.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from aegis_cluster.cli.records.key import KeyField
from aegis_cluster.cli.records.kinds import AUTO, FORMATS, decided, format_of, might_be_json
from aegis_cluster.cli.records.lines import from_line, numbered, text_rows
from aegis_cluster.cli.records.parquet import parquet_rows
from aegis_cluster.cli.records.row import BadInput, Row
from aegis_cluster.cli.records.source import (
    LINE_BYTES_MAX,
    STANDARD_INPUT,
    Source,
    open_source,
)
from aegis_cluster.cli.records.table import CsvInput
from aegis_cluster.cli.records.values import document_values, line_values

__all__ = [
    "AUTO", "FORMATS", "LINE_BYTES_MAX", "STANDARD_INPUT", "BadInput", "KeyField", "Row", "Source",
    "decided", "format_of", "open_source", "read_rows",
]  # fmt: skip


def read_rows(
    source: Source,
    kind: str,
    *,
    separator: str | None = None,
    first: int = 1,
    columns: Sequence[str] = (),
) -> Iterator[Row]:
    """The rows of a source in order. Raises `BadInput` at the first invalid one.

    separator: of a CSV file; None to find it out.
    first: the line at which to start, or in a JSON document the number of the value. The header is
        read in any case.
    columns: the names for a CSV file without a header.
    """
    form = decided(source, kind)
    if form in ("csv", "tsv"):
        table = CsvInput(source, separator, preferred="\t" if form == "tsv" else ",", names=columns)
        source.form = table.described
        yield from table.rows(first)
    elif form == "parquet":
        yield from parquet_rows(source, first)
    elif form == "json":
        yield from document_values(source, first)
    elif form == "jsonl":
        source.form = "JSON Lines"
        lines = from_line(numbered(source.with_line_ends()), first)
        was_guessed = kind == AUTO and format_of(source.name) == "lines"
        yield from line_values(source, lines, is_guess=was_guessed)
    else:
        was_meant = kind == AUTO and might_be_json(source)
        source.form = "plain lines" + (" (--format jsonl reads JSON)" if was_meant else "")
        yield from text_rows(from_line(numbered(source.stream), first))
