"""Decides the format of an input by its name and its first lines.

Suffixes such as `.gz` and `.txt` after the real one are ignored (`orders.csv.gz`). A `.json` file
may be one document or have one value per line, which its first line shows. A file without a known
suffix is JSON Lines if its first lines are all JSON objects, a document if they are the
beginning of one, and plain lines otherwise. A pipe is always read as plain lines. A Parquet file is
known by its first bytes.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.cli.records.values import begins_a_document

if TYPE_CHECKING:
    from aegis_cluster.cli.records.source import Source

FORMATS: Final = ("csv", "tsv", "json", "jsonl", "lines", "parquet")
AUTO: Final = "auto"

SUFFIXES: Final = {
    **dict.fromkeys((".csv", ".psv"), "csv"),
    **dict.fromkeys((".tsv", ".tab"), "tsv"),
    **dict.fromkeys((".json", ".geojson"), "json"),
    **dict.fromkeys((".jsonl", ".ndjson", ".ldjson", ".jsonlines", ".jl"), "jsonl"),
}
_NO_FORMAT_SUFFIX: Final = re.compile(r"\.(gz|gzip|txt|bak|old|orig|\d+)")
"""Suffixes that may follow the one that names the format."""
_JSON: Final = re.compile(rb'\s*(\{\s*["}]|\[\s*\{)')
_OPENS: Final = re.compile(rb"\s*[\[{]\s*\n")
"""A first line that only a document has."""
_NONE: Final = object()
"""The value of text that is not JSON."""


def format_of(name: str) -> str:
    """The format by the name of a file; plain lines if the name has no known suffix."""
    suffixes = [suffix.lower() for suffix in Path(name).suffixes]
    while suffixes and _NO_FORMAT_SUFFIX.fullmatch(suffixes[-1]):
        suffixes.pop()
    return SUFFIXES.get(suffixes[-1], "lines") if suffixes else "lines"


def decided(source: Source, kind: str) -> str:
    """One of `FORMATS`, where "json" is a document: values that may span lines. Raises `BadInput`,
    as reading does."""
    if kind == AUTO and source.is_parquet:
        return "parquet"
    promised = format_of(source.name) if kind == AUTO else kind
    if promised == "json":
        return "jsonl" if _is_value_a_line(source.head) else "json"
    if kind == AUTO and promised == "jsonl" and _OPENS.match(source.head):
        return "json"
    if kind == AUTO and promised == "lines" and source.size is not None:
        return _by_content(source.head, is_whole=len(source.head) == source.size)
    return promised


def format_of_objects(source: Source) -> str:
    """For JSON objects: one in each line, unless `jq` or an editor has made a document of them."""
    return "json" if _OPENS.match(source.head) or source.head.lstrip()[:1] == b"[" else "jsonl"


def might_be_json(source: Source) -> bool:
    """Whether lines that are read as text look like JSON values."""
    return bool(_JSON.match(source.head))


def _by_content(head: bytes, *, is_whole: bool) -> str:
    if not _JSON.match(head):
        return "lines"
    if not _is_value_a_line(head):
        return "json" if begins_a_document(head, is_whole=is_whole) else "lines"
    whole = head[: head.rfind(b"\n") + 1] or head
    objects = (isinstance(_value(line), dict) for line in whole.splitlines() if line.strip())
    return "jsonl" if all(objects) else "lines"


def _is_value_a_line(head: bytes) -> bool:
    """Whether the first line is a complete JSON value. A single array is a document."""
    first, _, rest = head.lstrip().partition(b"\n")
    value = _value(first)
    return bool(rest.strip()) if isinstance(value, list) else value is not _NONE


def _value(line: bytes) -> object:
    try:
        return json.loads(line)
    except (ValueError, RecursionError):
        return _NONE
