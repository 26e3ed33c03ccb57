"""Chooses the relations for the aggregates of one `SELECT`, and joins their results.

`RunningAggregates` keeps running totals, and `RecomputedGroups` computes each changed group again.
A total is exact if a removed row can be taken back without rounding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.query.trees import tables_in
from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.groups import (
    IncrementalAggregate,
    RecomputedGroups,
    RunningAggregates,
    input_columns,
    input_name,
)
from aegis_cluster.stream.views.scopes import NamedRelation, RelationCompiler

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree
    from aegis_cluster.stream.views.relations import Relation

_TOTALS: Final = ("count", "sum", "avg", "min", "max")


def aggregates(
    compiler: RelationCompiler, source: Relation, keys: int, calls: Sequence[SyntaxTree]
) -> Relation:
    """Return a relation with the key of each group, and then the results of these calls.

    keys: how many of the input's first columns are the key.
    """
    types = compiler.tables.types(f"FROM {source.name}")
    totals = [_total(call, types) for call in calls]
    exact = [total for total in totals if total is not None and total.is_exact]
    if len(exact) < len(calls):
        pairs = zip(calls, totals, strict=True)
        reasons = [
            _in_words(call, total) for call, total in pairs if total is None or not total.is_exact
        ]
        key = input_columns(keys)
        grouping = {"group_expressions": key, "group_sets": [[*range(keys)]] if keys else []}
        return compiler.create_and_bind(
            RecomputedGroups(source, keys, [*key, *calls], grouping, reasons)
        )
    parts: dict[
        int | None, dict[int, IncrementalAggregate]
    ] = {}  # by the column whose distinct values count
    for place, (call, total) in enumerate(zip(calls, exact, strict=True)):
        distinct = _column_of(call["arguments"][0]["expression"]) if call["distinct"] else None
        parts.setdefault(distinct, {})[place] = total
    if parts.keys() <= {None}:
        return compiler.create_and_bind(
            RunningAggregates(compiler.tables, source, range(keys), exact)
        )
    computed = [_part(compiler, source, keys, column, part) for column, part in parts.items()]
    return _joined(compiler, computed, keys, len(calls))


def _part(
    compiler: RelationCompiler,
    source: Relation,
    keys: int,
    distinct: int | None,
    totals: dict[int, IncrementalAggregate],
) -> NamedRelation:
    """Return some totals, named by their positions among the calls."""
    selected = [*totals.values()]
    if distinct is not None:
        source = compiler.create_and_bind(
            RunningAggregates(compiler.tables, source, [*range(keys), distinct])
        )
        selected = [total._replace(value=f"c{keys}") for total in selected]
    relation = compiler.create_and_bind(
        RunningAggregates(compiler.tables, source, range(keys), selected)
    )
    return NamedRelation(
        relation,
        [*(f"k{position}" for position in range(keys)), *(f"a{position}" for position in totals)],
    )


def _joined(
    compiler: RelationCompiler, parts: Sequence[NamedRelation], keys: int, calls: int
) -> Relation:
    """All parts have the same groups."""
    first, *others = (syntax.quoted(compiler.define("totals", part)) for part in parts)
    if not others:
        return parts[0].relation
    columns = [
        *(f"{first}.k{position}" for position in range(keys)),
        *(f"a{position}" for position in range(calls)),
    ]
    text = f"SELECT {', '.join(columns)} FROM {first}"
    for other in others:
        same = [
            f"{first}.k{position} IS NOT DISTINCT FROM {other}.k{position}"
            for position in range(keys)
        ]
        text += f" JOIN {other} ON {' AND '.join(same or ['true'])}"
    query = syntax.query_of(text)
    for table in tables_in(query):
        table["alias"] = table["table_name"]
    return compiler.source(query).relation


def _total(call: SyntaxTree, types: Sequence[Any]) -> IncrementalAggregate | None:
    """Return an aggregate of the input's columns as a running total, if it has that form."""
    function = call["function_name"].removesuffix("_star")
    if function not in _TOTALS or call["export_state"] or len(call["arguments"]) > 1:
        return None
    total = IncrementalAggregate(function, "1")
    for argument in call["arguments"]:
        is_one = function == "count" and syntax.ordinal(argument["expression"]) is not None
        if (column := _column_of(argument["expression"])) is not None:
            total = total._replace(value=f"c{column}", kind=types[column])
        elif call["distinct"] or not is_one:
            return None
    if call["filter"] is None:
        return total
    column = _column_of(call["filter"])
    return None if column is None or call["distinct"] else total._replace(condition=f"c{column}")


def _column_of(expression: SyntaxTree) -> int | None:
    """Return the number of the input's column that an expression is."""
    number = (syntax.bare_name(expression) or "").removeprefix("#")
    is_input = number.isdigit() and syntax.bare_name(expression) == input_name(int(number))
    return int(number) if is_input else None


def _in_words(call: SyntaxTree, total: IncrementalAggregate | None) -> str:
    name = call["function_name"].removesuffix("_star")
    return f"{name}()" if total is None else f"{name}() of {total.kind}"
