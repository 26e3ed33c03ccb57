"""Finds the tables of a `SELECT` and of its subqueries, and the equalities between them.

Leaving out an equality costs only time, so whatever is in doubt is left out.

A table is preserved if no outer join can leave it out. An item is one use of a relation, in FROM or
as a subquery.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree
    from aegis_cluster.stream.views.relations import Relation, Tables

_CLAUSES: Final = ("select_list", "where_clause", "group_expressions", "having", "qualify")
_UNMATCHED: Final = "only rows without a partner"
_HALVES_MAX: Final = 8


class NamedRelation(NamedTuple):
    """A relation, with the names of its columns."""

    relation: Relation
    columns: Sequence[str]


class RelationCompiler(Protocol):
    """The compiler, as the parts of a query use it."""

    tables: Tables

    def define(self, label: str, source: NamedRelation) -> str:
        """Return a name under which queries can read a relation."""

    def source(self, query: SyntaxTree) -> NamedRelation:
        """Compile a query. Raises `duckdb.Error` if it is wrong."""

    def create_and_bind(self, relation: Relation) -> Relation:
        """Create the tables of a relation, and bind its statements. Raises `duckdb.Error`."""

    def of_table(self, table: SyntaxTree) -> NamedRelation:
        """Return what an entry of FROM reads. Raises `Unsupported`."""

    def of_subquery(self, query: SyntaxTree) -> NamedRelation | None:
        """Return None for a query that uses columns of an outer one."""


def _label_of(table: SyntaxTree) -> str:
    """Return what an entry of FROM reads. The compiler names a table `feed.table#suffix`."""
    path = str(table.get("table_name", "")).partition("#")[0]
    return path.rpartition(".")[2] or path.removesuffix(".") or "a subquery"


@dataclass(eq=False)
class RelationUse:
    """One use of a relation in a query.

    label: its name in a plan. The alias may be one that a translation has made up.
    is_nullable: whether an outer join may leave it out.
    has_id: whether the query can read the ids of its rows.
    """

    relation: Relation
    columns: Sequence[str]
    alias: str
    number: int
    label: str
    is_nullable: bool = False
    has_id: bool = False

    @property
    def table_name(self) -> str:
        return f"#item{self.number}"

    @property
    def id_name(self) -> str:
        return f"#id{self.number}"

    def has(self, name: str) -> bool:
        return any(name.lower() == column.lower() for column in self.columns)


class JoinLink(NamedTuple):
    """A row of an item matters only together with rows of `target` for which these expressions are
    equal: its own, and the target's.

    is_membership: they are the two sides of IN.
    """

    target: RelationUse
    equal: list[tuple[SyntaxTree, SyntaxTree]]
    is_membership: bool = False


@dataclass
class Scope:
    """The names that the expressions of one `SELECT` can use.

    aliases: those of its results.
    """

    outer: Scope | None
    aliases: Collection[str]
    items: list[RelationUse] = field(default_factory=list)

    def owners(self, reference: SyntaxTree) -> list[RelationUse]:
        """Return the items that have a column; several for one of `USING`."""
        first, *rest = reference["column_names"]
        found = [item for item in self.items if item.alias.lower() == first.lower()]
        found = [item for item in found if rest and item.has(rest[0])]
        found = found or [item for item in self.items if item.has(first)]
        if found or self.outer is None or first.lower() in self.aliases:
            return found
        return self.outer.owners(reference)

    def owners_in(self, expression: SyntaxTree) -> set[RelationUse]:
        columns = filter(syntax.is_column, syntax.expressions_in(expression))
        return {item for column in columns for item in self.owners(column)}

    def is_over_columns(self, expression: SyntaxTree) -> bool:
        """Whether the value of an expression follows from the columns that it names."""
        return not any(
            part["class"] in ("SUBQUERY", "WINDOW")
            or part.get("syntax_type") == "LAMBDA_KEYWORD"
            or (syntax.is_column(part) and not self.owners(part))
            for part in syntax.expressions_in(expression)
        )

    def only_item(self, expression: SyntaxTree) -> RelationUse | None:
        """Return the one item from whose row an expression is computed."""
        owners = self.owners_in(expression)
        return owners.pop() if len(owners) == 1 and self.is_over_columns(expression) else None

    def stored_name(self, expression: SyntaxTree) -> str:
        """Return the name of a column in its item's relation; empty for other expressions."""
        if not syntax.is_column(expression) or (item := self.only_item(expression)) is None:
            return ""
        names = [name.lower() for name in item.columns]
        name = expression["column_names"][-1].lower()
        return f"c{names.index(name)}" if name in names else ""

    def identity(self, expression: SyntaxTree) -> str:
        """Return a text that is the same for all spellings of an expression's columns."""

        def qualified(part: SyntaxTree) -> SyntaxTree | None:
            if not syntax.is_column(part) or len(owners := self.owners(part)) != 1:
                return None
            names = [name.lower() for name in part["column_names"]]
            is_qualified = len(names) > 1 and names[0] == owners[0].alias.lower()
            if is_qualified and owners[0].has(names[1]):
                names = names[1:]
            return syntax.column(owners[0].table_name, *names)

        return json.dumps(syntax.replaced(syntax.named(expression, ""), qualified))


class SelectAnalysis:
    """Reads one `SELECT`, and changes it in place to name its items. Raises `Unsupported`.

    scope: that of the query itself.
    shown: the columns that `*` stands for.
    is_repeatable: whether the same rows give the same results to the bit, in any order.
    """

    def __init__(self, query: SyntaxTree, sources: RelationCompiler) -> None:
        self._query = query
        self._sources = sources
        self._missing: list[RelationUse] = []
        """The items that no result may have a row of; see `halves`."""
        self._items: list[RelationUse] = []
        self._links: dict[RelationUse, dict[RelationUse, JoinLink]] = {}
        self.is_repeatable = True
        self.scope, self.shown = self._from(query, None)
        for item in self.scope.items:
            item.has_id = True

    def read_conditions(self) -> None:
        """Read WHERE, and all subqueries."""
        query = self._query
        self._clauses(query, self.scope)
        if self._missing:
            absent = " AND ".join(
                f"{syntax.quoted(item.id_name)} IS NULL" for item in self._missing
            )
            both = syntax.query_of(f"SELECT 1 WHERE true AND {absent}")["where_clause"]
            both["children"][0] = query["where_clause"] or both["children"][0]
            query["where_clause"] = both

    @property
    def preserved(self) -> list[RelationUse]:
        return [item for item in self.scope.items if not item.is_nullable]

    def others(self) -> dict[RelationUse, JoinLink | None]:
        """Return the other items with the links that lead to preserved ones, the farthest first."""
        reached: dict[RelationUse, JoinLink | None] = dict.fromkeys(self.preserved)
        for target in (waiting := [*reached]):
            for item in self._items:
                if item not in reached and target in self._links[item]:
                    reached[item] = self._links[item][target]
                    waiting.append(item)
        linked = {item: link for item, link in reversed(reached.items()) if link is not None}
        return {item: None for item in self._items if item not in reached} | linked

    def plain_columns(self) -> dict[str, str]:
        """Return the results that are just columns, with their names in their relations."""
        selected = enumerate(self._query["select_list"])
        return {
            f"c{at}": name
            for at, expression in selected
            if (name := self.scope.stored_name(expression))
        }

    # ---- FROM

    def _from(self, query: SyntaxTree, outer: Scope | None) -> tuple[Scope, list[SyntaxTree]]:
        scope = Scope(outer, {selected["alias"].lower() for selected in query["select_list"]})
        conditions: list[
            tuple[SyntaxTree | None, list[RelationUse], list[RelationUse], set[RelationUse]]
        ] = []

        def read(table: SyntaxTree) -> tuple[list[RelationUse], list[SyntaxTree]]:
            if table["type"] == "EMPTY":
                return [], []
            if table["type"] != "JOIN":
                item = self._item(self._sources.of_table(table), table)
                scope.items.append(item)
                return [item], [syntax.column(item.alias, name) for name in item.columns]
            _check_join(table)
            (left, left_shown) = read(table["left"])
            (right, right_shown) = read(table["right"])
            both = [*left, *right]
            optional = {"LEFT": right, "RIGHT": left, "FULL": both}.get(table["join_type"], [])
            nullable = {item for item in both if item.is_nullable}
            join_conditions = table["condition"], *_using(table, left, right)
            if table["join_type"] != "FULL":
                conditions.extend(
                    (condition, optional or both, both, nullable) for condition in join_conditions
                )
            if table.pop(_UNMATCHED, False):
                self._missing += left
            for item in optional:
                item.is_nullable = True
            return both, _shown(table["using_columns"], left_shown, right_shown)

        _, shown = read(query["from_table"])
        for condition, sources, targets, nullable in conditions:
            self._link(condition, scope, sources, targets, nullable)
        return scope, shown

    def _item(self, source: NamedRelation, table: SyntaxTree) -> RelationUse:
        number = len(self._items)
        alias = table["alias"] or f"#{number}"
        item = RelationUse(source.relation, source.columns, alias, number, _label_of(table))
        self._items.append(item)
        self._links[item] = {}
        syntax.become(table, syntax.table(item.table_name, item.alias))
        return item

    # ---- conditions

    def _link(
        self,
        condition: SyntaxTree | None,
        scope: Scope,
        sources: Collection[RelationUse],
        targets: Collection[RelationUse],
        nullable: Collection[RelationUse],
    ) -> None:
        """Note the equalities of a condition that lead from one of these items to another."""
        for part in syntax.conjuncts(condition):
            if part["type"] != "COMPARE_EQUAL":
                continue
            for side, other in ((part["left"], part["right"]), (part["right"], part["left"])):
                source = scope.only_item(side)
                target = scope.only_item(other)
                if source is None or target is None or source is target:
                    continue
                is_strict = _is_strict(side, source in nullable)
                is_strict &= _is_strict(other, target in nullable)
                if is_strict and source in sources and target in targets:
                    link = self._links[source].setdefault(target, JoinLink(target, []))
                    link.equal.append((side, other))
                    # Ask both relations to keep their tables sorted by these columns.
                    source.relation.look_up_by(scope.stored_name(side))
                    target.relation.look_up_by(scope.stored_name(other))

    def _clauses(self, query: SyntaxTree, scope: Scope) -> None:
        nullable = {item for item in self._items if item.is_nullable}
        self._link(query["where_clause"], scope, scope.items, self._items, nullable)
        clauses = [*(query[name] for name in _CLAUSES), query["modifiers"]]
        # One subquery may have been copied to several places.
        found = {
            id(node["subquery"]): node
            for node in syntax.expressions_in(clauses)
            if "subquery" in node
        }
        for expression in found.values():
            self._subquery(expression, scope)

    def _subquery(self, expression: SyntaxTree, scope: Scope) -> None:
        query = expression["subquery"]["node"]
        if (source := self._sources.of_subquery(query)) is None:
            if (
                query["type"] != "SELECT_NODE"
                or query["cte_map"]["map"]
                or has_grouping_sets(query)
            ):
                raise Unsupported("a correlated subquery with WITH, UNION or ROLLUP")
            self.is_repeatable &= expression["subquery_type"] != "SCALAR" and _is_plain(query)
            self._clauses(query, self._from(query, scope)[0])
            return
        item = self._item(source, table := {"alias": ""})
        expression["subquery"]["node"] = syntax.select([syntax.star()], from_table=table)
        kind = expression["subquery_type"], expression["comparison_type"]
        if kind == ("ANY", "COMPARE_EQUAL") and len(item.columns) == 1:
            target = scope.only_item(expression["child"])
            if target is not None and not target.is_nullable:
                equal = [(syntax.column(item.columns[0]), expression["child"])]
                self._links[item][target] = JoinLink(target, equal, is_membership=True)


def halves(table: SyntaxTree) -> list[SyntaxTree]:
    """Return forms of a FROM that together have its rows, and each preserve some table. A full join
    is a left join, and the rows of its right side that have no partner."""
    if table["type"] != "JOIN":
        return [table]
    kind = table["join_type"]
    lefts = halves(table["left"]) if kind != "RIGHT" else [table["left"]]
    rights = halves(table["right"]) if kind != "LEFT" else [table["right"]]
    if kind == "FULL":
        found = [{**table, "join_type": "LEFT", "left": left} for left in lefts]
        found += [
            {**table, "join_type": "RIGHT", "right": right_table, _UNMATCHED: True}
            for right_table in rights
        ]
    else:
        found = [{**table, "left": left, "right": right} for left in lefts for right in rights]
    if len(found) > _HALVES_MAX:
        raise Unsupported("its many full joins")
    return found


def has_grouping_sets(query: SyntaxTree) -> bool:
    """Whether a query has grouping sets, as with `ROLLUP`."""
    return query["group_sets"] not in ([], [[*range(len(query["group_expressions"]))]])


def _is_plain(query: SyntaxTree) -> bool:
    """Whether the order of its rows cannot change the results of a query."""
    clauses = [query[name] for name in _CLAUSES]
    has_windows = any(node["class"] == "WINDOW" for node in syntax.expressions_in(clauses))
    return not (query["modifiers"] or has_windows or syntax.has_aggregate(clauses))


def _is_strict(expression: SyntaxTree, may_be_missing: bool) -> bool:
    """Whether only rows that exist can make an expression equal to something."""
    return syntax.is_column(expression) or not may_be_missing


def _check_join(join: SyntaxTree) -> None:
    if join["ref_type"] not in ("REGULAR", "CROSS"):
        raise Unsupported(f"its {join['ref_type']} JOIN")
    if join["join_type"] not in ("INNER", "LEFT", "RIGHT", "FULL"):
        raise Unsupported(f"its {join['join_type']} JOIN")
    if any("subquery" in node for node in syntax.expressions_in(join["condition"])):
        raise Unsupported("a subquery in ON")
    if join["alias"]:
        raise Unsupported("a join with a name")


def _using(join: SyntaxTree, left: list[RelationUse], right: list[RelationUse]) -> list[SyntaxTree]:
    """Return the equalities that `USING` stands for, where one table of each side has the name."""
    equalities = []
    for name in join["using_columns"]:
        sides = [
            [syntax.column(item.alias, name) for item in s if item.has(name)] for s in (left, right)
        ]
        if all(len(columns) == 1 for columns in sides):
            equalities.append({"type": "COMPARE_EQUAL", "left": sides[0][0], "right": sides[1][0]})
    return equalities


def _shown(
    using: Sequence[str], left: list[SyntaxTree], right: list[SyntaxTree]
) -> list[SyntaxTree]:
    """Return the columns of a join for `*`. Those of `USING` come once, without a table."""
    shared = {name.lower() for name in using}

    def name_of(column: SyntaxTree) -> Any:
        return column["column_names"][-1]

    return [
        *(
            syntax.column(name_of(column)) if name_of(column).lower() in shared else column
            for column in left
        ),
        *(column for column in right if name_of(column).lower() not in shared),
    ]
