"""Gives a translation the columns of PostgreSQL's captured tables."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import count
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views.dialects.postgres.calls import (
    DEFAULT_SCALE,
    DUCKDB_TYPES,
    PASSED_AS_TEXT,
    numeric_of,
)
from aegis_cluster.stream.views.dialects.terms import DIGITS_MAX, Term
from aegis_cluster.stream.views.syntax import Unsupported, quoted

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.objects import PgType
    from aegis_cluster.stream.views.dialects.session import CapturedInput

_SIZE: Final = re.compile(r"\((\d+)(?:,(-?\d+))?\)")
_ARRAYS: Final = ("_int2", "_int4", "_int8", "_text", "_varchar", "_bool", "_uuid")


class PgInputs:
    """The tables of one translation. Its methods raise `Unsupported`.

    kinds: by table, the columns that are read, each with its DuckDB type; empty for the usual one.
    """

    def __init__(self, inputs: Sequence[CapturedInput]) -> None:
        self._inputs = {each.table.full_name: each for each in inputs}
        self._numbers = count()
        self.kinds: dict[str, dict[str, str]] = {}

    def new_alias(self) -> str:
        return f"t{next(self._numbers)}"

    def path(self, table: str) -> str:
        if table not in self._inputs:
            raise Unsupported(f"{table}, which the feed lacks")
        return self._inputs[table].path

    def key(self, table: str) -> Sequence[str]:
        return self._inputs[table].table.key

    def column(self, table: str, alias: str, name: str, kind: PgType) -> Term:
        column = self._inputs[table].table.column(name)
        if column is None or not column.type:
            raise Unsupported(f"the column {name} of {table}, which the feed lacks")
        if kind.name not in (*DUCKDB_TYPES, *PASSED_AS_TEXT, *_ARRAYS, "numeric"):
            raise Unsupported(f"the type {kind.title} of the column {name}")
        is_enum = kind.name == "anyenum"
        if column.base != ("enum" if is_enum else kind.title.removesuffix("[]")):
            raise Unsupported(f"the column {name}, whose type is being changed")
        kinds = self.kinds.setdefault(table, {})
        kinds[name] = ""
        sql = f"{alias}.{quoted(name)}"
        size = _SIZE.search(column.type)
        if kind.name == "bpchar" and size:
            return Term(sql, kind.name, length=int(size[1]))
        if kind.name != "numeric":
            return Term(sql, kind.name, members=kind.members)
        if size and 0 <= int(size[2]) <= int(size[1]) <= DIGITS_MAX:
            return Term(sql, kind.name, int(size[2]))
        kinds[name] = "VARCHAR"
        return numeric_of(f"aegis_number({sql})", max(DEFAULT_SCALE, int(size[2]) if size else 0))
