"""Keeps aggregates, window functions and `DISTINCT` up to date, group by group.

Some columns of their input are the key of the group. They store it as `k0`, `k1`, ….

This is incremental view maintenance with weighted deltas. For example, a median cannot be updated
from a delta alone, so its query runs again over the rows of the changed groups:

    FROM input own SEMI JOIN input_delta other ON own.c0 IS NOT DISTINCT FROM other.c0
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.relations import Change, Relation, Tables, numbered, renamed

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree

_INPUT: Final = "#input"
_EXACT: Final = {
    "tinyint", "smallint", "integer", "bigint", "hugeint", "utinyint", "usmallint", "uinteger",
    "ubigint", "decimal",
}  # fmt: skip
"""The types whose sums can be taken back. With floats, an error would build up."""


def input_name(number: int) -> str:
    """Return the name by which a query reads a column of its input."""
    return f"#{number}"


def input_columns(total: int) -> list[SyntaxTree]:
    return [syntax.column(input_name(number)) for number in range(total)]


def _in_groups(rows: str, keys: Sequence[str], groups: str, how: str = "SEMI") -> str:
    """Return a query for the rows whose key is among those of other rows; with `ANTI`, is not."""
    same = [f"own.{key} IS NOT DISTINCT FROM other.{key}" for key in keys] or ["true"]
    return f"FROM {rows} own {how} JOIN {groups} other ON {' AND '.join(same)}"


class RecomputedGroups(Relation):
    """Computes each changed group again.

    keys: how many of the input's first columns are the key.
    selected, clauses: the parts of a query over `input_columns`.
    reasons: what in it needs whole groups.
    """

    def __init__(
        self,
        source: Relation,
        keys: int,
        selected: Sequence[SyntaxTree],
        clauses: Mapping[str, Any],
        reasons: Sequence[str],
    ) -> None:
        super().__init__(source.tables, len(selected), [source])
        expressions = [*selected, *input_columns(keys)]
        query = syntax.select(expressions, from_table=syntax.table(_INPUT), **clauses)
        self._query = syntax.sql_of(query)
        self._source = source
        self._keys = numbered("k", keys)
        if reasons:
            what = "each changed group" if keys else "one group"
            # The note is shown to the user, in the view's plan.
            self.note = f"recomputes {what} for {', '.join(dict.fromkeys(reasons))}"
        if keys:
            self.sorted_by = "k0"
            source.look_up_by("c0")

    def needs_table(self, source: Relation) -> bool:
        return len(source.inputs) > 1  # each change would repeat a join

    def everything(self) -> str:
        return self._over(self._source.rows())

    def _over(self, rows: str) -> str:
        named = renamed(rows, [*map(input_name, range(self._source.width))])
        names = ", ".join([*self.columns, *self._keys])
        return f'WITH "{_INPUT}" AS ({named}) FROM ({self._query}) AS q({names})'

    def change(self, changed: Collection[Relation]) -> Change:
        if not self._keys:
            return super().change(changed)
        source = self._source
        stale = _in_groups(self.name, self._keys, f"({renamed(source.delta, self._keys)})")
        rows = _in_groups(source.rows(), numbered("c", len(self._keys)), source.delta)
        return Change(stale, self._over(f"({rows})"))


class IncrementalAggregate(NamedTuple):
    """A `count`, `sum`, `avg`, `min` or `max`.

    value, condition: SQL over the input's columns.
    kind: DuckDB's type of the value.
    """

    function: str
    value: str
    condition: str = "true"
    kind: Any = None

    @property
    def is_extreme(self) -> bool:
        return self.function in ("min", "max")

    @property
    def is_exact(self) -> bool:
        return self.function == "count" or self.is_extreme or self.kind.id in _EXACT

    @property
    def scale(self) -> int:
        return int(dict(self.kind.children)["scale"]) if self.kind.id == "decimal" else 0

    def terms(self, number: int) -> dict[str, str]:
        """Return what a row with the weight `w` gives to each part of its state."""
        counts = f"{self.condition} AND {self.value} IS NOT NULL"
        if self.is_extreme:
            return {
                f"{self.function}_{number}": f"CASE WHEN {counts} AND w > 0 THEN {self.value} END"
            }
        terms = {f"count_{number}": f"CASE WHEN {counts} THEN w ELSE 0 END"}
        if self.function != "count":
            kind = f"DECIMAL(38, {self.scale})" if self.kind.id == "decimal" else "HUGEINT"
            signed = f"CASE WHEN w > 0 THEN {self.value}::{kind} ELSE -{self.value}::{kind} END"
            terms[f"sum_{number}"] = f"CASE WHEN {self.condition} THEN {signed} END"
        return terms

    def result(self, number: int) -> str:
        if self.is_extreme:
            return f"{self.function}_{number}"
        if self.function == "count":
            return f"count_{number}::BIGINT"
        total = f"sum_{number}"
        if self.function == "avg":  # as whole numbers, so that it is rounded only once
            digits = f"replace({total}::VARCHAR, '.', '')::DOUBLE"
            total = f"{digits} / (count_{number}::DOUBLE * 1e{self.scale})"
        return f"CASE WHEN count_{number} > 0 THEN {total} END"


class RunningAggregates(Relation):
    """Adds each change to the state of its group. Only a group that loses its minimum or maximum is
    read again.

    Its columns are the key and the results; without aggregates, it has the distinct keys.

    keys: the numbers of the input's columns that are the key.
    """

    def __init__(
        self,
        tables: Tables,
        source: Relation,
        keys: Sequence[int],
        totals: Sequence[IncrementalAggregate] = (),
    ) -> None:
        super().__init__(tables, len(keys) + len(totals), [source])
        self._source = source
        self._keys = numbered("k", len(keys))
        self._terms = {key: f"c{column}" for key, column in zip(self._keys, keys, strict=True)}
        self._terms["size"] = "w"
        for number, total in enumerate(totals):
            self._terms |= total.terms(number)
        self._results = [*self._keys, *(total.result(at) for at, total in enumerate(totals))]
        self._extremes = [total.result(at) for at, total in enumerate(totals) if total.is_extreme]
        self.sorted_by = "k0" if keys else ""
        if keys and self._extremes:
            source.look_up_by(f"c{keys[0]}")

    def needs_table(self, source: Relation) -> bool:
        return False

    def everything(self) -> str:
        return self._combined(self._terms_of_all())

    def change(self, changed: Collection[Relation]) -> Change:
        delta = self._terms_of(self._source.delta)
        keys = ", ".join([*(f"{self._terms[key]} AS {key}" for key in self._keys), "w"])
        stale = _in_groups(self.name, self._keys, f"(SELECT {keys} FROM {self._source.delta})")
        terms = f"(SELECT {', '.join(self._terms)} FROM ({stale}) UNION ALL FROM {delta})"
        if self._extremes and (lost := self._without_their_extremes()):
            others = _in_groups(terms, self._keys, lost, "ANTI")
            terms = f"({others} UNION ALL {_in_groups(self._terms_of_all(), self._keys, lost)})"
        return Change(stale, self._combined(terms), may_repeat=False)

    def _without_their_extremes(self) -> str | None:
        """Return a table of the groups from which an extreme value is removed, if there are any."""
        removed = self._terms_of(
            f"(SELECT * REPLACE (1 AS w) FROM {self._source.delta} WHERE w < 0)"
        )
        is_lost = " OR ".join(
            f"(other.{name} IS NOT NULL AND own.{name} IS NOT DISTINCT FROM other.{name})"
            for name in self._extremes
        )
        groups = f"{_in_groups(self.name, self._keys, removed)} AND ({is_lost})"
        return f"{self.name}_lost" if self.tables.store(f"{self.name}_lost", groups) else None

    def _terms_of_all(self) -> str:
        return self._terms_of(f"(SELECT *, 1 AS w FROM {self._source.rows()})")

    def _terms_of(self, rows: str) -> str:
        terms = (f"{term} AS {name}" for name, term in self._terms.items())
        return f"(SELECT {', '.join(terms)} FROM {rows})"

    def _combined(self, terms: str) -> str:
        state = []
        for name in self._terms:
            if name in self._keys:
                state.append(name)
            elif name in self._extremes:
                state.append(f"{name.partition('_')[0]}({name}) AS {name}")
            else:
                state.append(f"coalesce(sum({name}), 0) AS {name}")
        groups = f"SELECT {', '.join(state)} FROM {terms}"
        if self._keys:
            groups += f" GROUP BY {', '.join(self._keys)} HAVING sum(size) > 0"
        results = (
            f"{result} AS {name}" for name, result in zip(self.columns, self._results, strict=True)
        )
        return f"SELECT {', '.join(results)}, * FROM ({groups})"
