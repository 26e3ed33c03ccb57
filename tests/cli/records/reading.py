"""Helpers that read bytes as if they were a file."""

from __future__ import annotations

import io
from typing import Any

from aegis_cluster.cli.records import Layout, Row, Source, read_rows


def opened(content: bytes, name: str = "test", *, is_file: bool = True, **options: Any) -> Source:
    return Source(io.BytesIO(content), name, len(content) if is_file else None, **options)


def read(content: bytes, kind: str = "auto", name: str = "test", **options: Any) -> list[Row]:
    first = options.pop("first", 1)
    return list(read_rows(opened(content, name), kind, Layout(**options), first=first))


def rows(content: bytes, kind: str = "auto", **options: Any) -> list[tuple[int, Any]]:
    """Return the line number and the value of each row."""
    return [(row.line, row.value) for row in read(content, kind, **options)]


def values(content: bytes, kind: str = "auto", **options: Any) -> list[Any]:
    return [row.value for row in read(content, kind, **options)]


def read_as(content: bytes, kind: str = "auto", name: str = "test", **options: Any) -> str:
    """Return the description of the format that `aegis publish` prints in its last line."""
    source = opened(content, name, **options)
    list(read_rows(source, kind))
    return source.read_as
