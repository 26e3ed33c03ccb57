"""Turns one `SELECT` into relations: its joins first, then its aggregates, windows and limits.

`RunningAggregates` keeps running totals or distinct rows, `RecomputedGroups` computes each changed
group again, `TopRows` keeps the first rows, and `RecomputedQuery` is computed again entirely.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.aggregates import aggregates
from aegis_cluster.stream.views.groups import (
    RecomputedGroups,
    RunningAggregates,
    input_columns,
    input_name,
)
from aegis_cluster.stream.views.joins import JoinRelation
from aegis_cluster.stream.views.relations import RecomputedQuery, Union
from aegis_cluster.stream.views.scopes import (
    NamedRelation,
    RelationCompiler,
    SelectAnalysis,
    halves,
    has_grouping_sets,
)
from aegis_cluster.stream.views.syntax import Unsupported
from aegis_cluster.stream.views.top import TopRows, wanted_rows

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree
    from aegis_cluster.stream.views.relations import Relation

_STAR_OPTIONS: Final = ("columns", "replace_list", "rename_list", "qualified_exclude_list")
_UNNESTING: Final = ("unnest", "unlist", "generate_subscripts", "regexp_split_to_table")


class _Columns:
    """Distinct expressions in the order of their first use, which become a relation's columns."""

    def __init__(self, identity: Callable[[SyntaxTree], str]) -> None:
        self._identity = identity
        self._numbers: dict[str, int] = {}
        self.expressions: list[SyntaxTree] = []

    def __len__(self) -> int:
        return len(self.expressions)

    def find(self, expression: SyntaxTree) -> int | None:
        return self._numbers.get(self._identity(expression))

    def add(self, expression: SyntaxTree) -> int:
        number = self._numbers.setdefault(self._identity(expression), len(self))
        if number == len(self):
            self.expressions.append(syntax.named(expression, ""))
        return number


class Select:
    """Compiles a query without WITH. Raises `Unsupported`, `duckdb.Error`."""

    def __init__(self, query: SyntaxTree, compiler: RelationCompiler) -> None:
        self._query = query
        self._compiler = compiler
        self._tables = compiler.tables
        names = SelectAnalysis(deepcopy(query), compiler)
        self._scope = names.scope
        self._shown = names.shown
        self._selected = [
            each for selected in query["select_list"] for each in self._expanded(selected)
        ]
        self._below = _Columns(self._scope.identity)
        """The columns that the joins have to deliver."""

    def relation(self) -> Relation:
        query = self._query
        self._check_expressions()
        modifiers = self._modifiers()
        later = [self._selected, query["having"], query["qualify"], modifiers]
        is_grouped = query["group_sets"] or query["aggregate_handling"] == "FORCE_AGGREGATES"
        if is_grouped or query["having"] or syntax.has_aggregate(later):
            return self._aggregated(modifiers)
        windows = [node for node in syntax.expressions_in(later) if node["class"] == "WINDOW"]
        is_only_distinct = all(modifier.get("distinct_on_targets") == [] for modifier in modifiers)
        if windows or not is_only_distinct:
            return self._by_group(modifiers, windows)
        joined = self._joined(self._selected)
        if not modifiers:
            return joined
        return self._compiler.create_and_bind(
            RunningAggregates(self._tables, joined, range(joined.width))
        )

    # ---- spelling the query out

    def _expanded(self, expression: SyntaxTree) -> list[SyntaxTree]:
        if expression["class"] != "STAR":
            return [expression]
        if any(expression[option] for option in _STAR_OPTIONS) or expression["alias"]:
            raise Unsupported("COLUMNS, REPLACE or RENAME")
        columns = self._shown
        if alias := expression["relation_name"]:
            items = [item for item in self._scope.items if item.alias.lower() == alias.lower()]
            columns = [syntax.column(item.alias, name) for item in items for name in item.columns]
        excluded = {name.lower() for name in expression["exclude_list"]}
        return [column for column in columns if column["column_names"][-1].lower() not in excluded]

    def _check_expressions(self) -> None:
        """Refuse what would see the columns that the relations add."""
        aliases = {item.alias.lower() for item in self._scope.items}
        rest = {**self._query, "select_list": self._selected}
        for part in syntax.expressions_in(rest):
            if part["class"] in ("STAR", "POSITIONAL_REFERENCE"):
                raise Unsupported("* or a position within an expression")
        if syntax.bare_names(rest) & aliases - self._column_names():
            raise Unsupported("a whole row as one value")
        if has_grouping_sets(self._query):
            raise Unsupported("GROUPING SETS, ROLLUP or CUBE")

    def _column_names(self) -> set[str]:
        return {name.lower() for item in self._scope.items for name in item.columns}

    def _modifiers(self) -> list[SyntaxTree]:
        """Return those that decide which rows there are, with expressions for names and numbers."""
        distinct, order, limit = (
            syntax.modifier(self._query, kind) for kind in ("DISTINCT", "ORDER", "LIMIT")
        )
        if distinct:
            targets = [*map(self._sorted_by, distinct["distinct_on_targets"])]
            distinct = {**distinct, "distinct_on_targets": targets}
        if order and (limit or (distinct and distinct["distinct_on_targets"])):
            terms = [
                {**entry, "expression": self._sorted_by(entry["expression"])}
                for entry in order["orders"]
            ]
            order = {**order, "orders": terms}
        else:
            order = None
        return [each for each in (distinct, order, limit) if each]

    def _sorted_by(self, expression: SyntaxTree) -> SyntaxTree:
        """In ORDER BY and DISTINCT ON, the name of a result goes before that of a column."""
        name = syntax.bare_name(expression)
        found = [
            selected
            for selected in self._selected
            if name and syntax.result_name(selected).lower() == name
        ]
        if len({*map(self._scope.identity, found)}) > 1:
            raise Unsupported("two results of the same name")
        return syntax.named(found[0], "") if found else self._numbered(expression)

    def _grouped_by(self, expression: SyntaxTree) -> SyntaxTree:
        name = syntax.bare_name(expression)
        # A column's owners are the tables in FROM that have the column.
        if name and not self._scope.owners(expression):
            return self._sorted_by(expression)
        return self._numbered(expression)

    def _numbered(self, expression: SyntaxTree) -> SyntaxTree:
        number = syntax.ordinal(expression)
        return expression if number is None else syntax.named(self._selected[number], "")

    # ---- joins

    def _joined(self, expressions: Sequence[SyntaxTree]) -> Relation:
        """Return the relation for these expressions over the query's FROM and WHERE."""
        if any(node["class"] == "WINDOW" for node in syntax.expressions_in([*expressions])):
            raise Unsupported("a window function beside a subquery")
        expressions = expressions or syntax.query_of("SELECT 1")["select_list"]
        where = self._query["where_clause"]
        first, *others = parts = [
            self._one_join(
                deepcopy(syntax.select(expressions, from_table=half, where_clause=where))
            )
            for half in halves(self._query["from_table"])
        ]
        return self._compiler.create_and_bind(Union(self._tables, parts)) if others else first

    def _one_join(self, query: SyntaxTree) -> Relation:
        width = len(query["select_list"])
        reader = SelectAnalysis(query, self._compiler)
        reader.read_conditions()
        ids = [syntax.column(item.id_name) for item in reader.preserved]
        text = syntax.sql_of({**query, "select_list": [*query["select_list"], *ids]})
        if not reader.scope.items and not reader.others():
            return self._compiler.create_and_bind(RecomputedQuery(self._tables, text, ()))
        return self._compiler.create_and_bind(JoinRelation(self._tables, text, width, reader))

    def _from_below(self, expression: SyntaxTree) -> SyntaxTree:
        return syntax.column(input_name(self._below.add(expression)))

    def _is_of_rows(self, expression: SyntaxTree) -> bool:
        """Whether the joins have to deliver an expression, whatever surrounds it."""
        is_column = syntax.is_column(expression) and bool(self._scope.owners(expression))
        return is_column or expression["class"] == "SUBQUERY"

    def _replaced(self, tree: Any, replace: Callable[[SyntaxTree], SyntaxTree | None]) -> Any:
        def outside_of_lambdas(expression: SyntaxTree) -> SyntaxTree | None:
            other = replace(expression)
            is_lambda = expression.get("syntax_type") == "LAMBDA_KEYWORD"
            if other is None and is_lambda and self._scope.owners_in(expression["lhs"]):
                raise Unsupported("a lambda's parameter with the name of a column")
            return other

        return syntax.replaced(tree, outside_of_lambdas)

    # ---- aggregates

    def _aggregated(self, modifiers: list[SyntaxTree]) -> Relation:
        """Compute the keys and aggregates first, and the rest as a query over these."""
        keys = [*map(self._grouped_by, self._query["group_expressions"])]
        if self._query["aggregate_handling"] == "FORCE_AGGREGATES":
            keys = [selected for selected in self._selected if not syntax.has_aggregate(selected)]
            keys = [key for key in keys if self._scope.owners_in(key)]
        above = _Columns(self._scope.identity)
        for key in keys:
            self._below.add(key)
            above.add(key)
        key_count = len(above)

        def from_groups(expression: SyntaxTree) -> SyntaxTree | None:
            is_made = syntax.is_aggregate(expression) or above.find(expression) is not None
            if not is_made or expression["class"] == "CONSTANT":
                return None
            return syntax.column(input_name(above.add(expression)))

        rest = syntax.select(
            self._replaced(self._selected, from_groups),
            where_clause=self._replaced(self._query["having"], from_groups),
            qualify=self._replaced(self._query["qualify"], from_groups),
            modifiers=self._replaced(modifiers, from_groups),
        )
        if not above:
            raise Unsupported("a group without aggregates")
        groups = self._aggregates(key_count, above.expressions[key_count:])
        unnamed = [syntax.named(selected, "") for selected in rest["select_list"]]
        if {**rest, "select_list": unnamed} == syntax.select(input_columns(groups.width)):
            return groups
        source = NamedRelation(groups, [*map(input_name, range(groups.width))])
        rest["from_table"] = syntax.table(self._compiler.define("groups", source), "#groups")
        return self._compiler.source(rest).relation

    def _aggregates(self, keys: int, calls: Sequence[SyntaxTree]) -> Relation:
        def argument(expression: SyntaxTree) -> SyntaxTree | None:
            is_varying = any(map(self._is_of_rows, syntax.expressions_in(expression)))
            return self._from_below(expression) if is_varying else None

        calls = [
            {name: syntax.replaced(part, argument) for name, part in call.items()} for call in calls
        ]
        return aggregates(self._compiler, self._joined(self._below.expressions), keys, calls)

    # ---- windows, DISTINCT ON and limits

    def _by_group(self, modifiers: list[SyntaxTree], windows: list[SyntaxTree]) -> Relation:
        """Rows are independent of each other if they differ in what all of these divide by."""
        divisions = [window["partitions"] for window in windows]
        names = [f"{window['function_name']}() OVER" for window in windows]
        for each in modifiers:
            if each["type"] == "LIMIT_MODIFIER":
                divisions.append([])
                names.append("LIMIT")
            elif each["type"] == "DISTINCT_MODIFIER":
                divisions.append(each["distinct_on_targets"] or self._selected)
                names.append("DISTINCT ON" if each["distinct_on_targets"] else "DISTINCT")
        shared = set.intersection(
            *({*map(self._scope.identity, division)} for division in divisions)
        )
        for key in divisions[0]:
            if self._scope.identity(key) in shared and self._scope.is_over_columns(key):
                self._below.add(key)
        keys = len(self._below)

        def from_rows(expression: SyntaxTree) -> SyntaxTree | None:
            return self._from_below(expression) if self._is_of_rows(expression) else None

        selected = self._replaced(self._selected, from_rows)
        clauses = {
            "qualify": self._replaced(self._query["qualify"], from_rows),
            "modifiers": self._replaced(modifiers, from_rows),
        }
        source = self._joined(self._below.expressions)
        if names == ["LIMIT"] and not _has_unnest(selected):
            *order, limit = clauses["modifiers"]
            wanted = wanted_rows(limit, self._tables.types(f"FROM {source.name}"))
            if wanted is not None:
                source = self._compiler.create_and_bind(
                    TopRows(source, next(iter(order), None), wanted)
                )
                names = []
        return self._compiler.create_and_bind(
            RecomputedGroups(source, keys, selected, clauses, names)
        )


def _has_unnest(expressions: Sequence[SyntaxTree]) -> bool:
    """Whether they may turn a row into none or several."""
    parts = syntax.expressions_in([*expressions])
    return any(part.get("function_name") in _UNNESTING for part in parts)
