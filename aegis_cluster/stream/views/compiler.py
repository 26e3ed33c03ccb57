"""Splits a query into relations that are maintained incrementally.

A `SELECT` becomes a `JoinRelation` for its FROM and WHERE, and relations of `groups` on top of it.
What this does not cover becomes a `RecomputedQuery`. DuckDB has the last word on each part: unless
it binds all its statements, with the types of the original, that part becomes a `RecomputedQuery`
too.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import TYPE_CHECKING

import duckdb

from aegis_cluster.query.trees import rename_table, tables_in
from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.groups import RunningAggregates
from aegis_cluster.stream.views.relations import RecomputedQuery, Union, renamed
from aegis_cluster.stream.views.scopes import NamedRelation
from aegis_cluster.stream.views.selects import Select
from aegis_cluster.stream.views.syntax import Unsupported, quoted

if TYPE_CHECKING:
    from aegis_cluster.query.trees import SyntaxTree
    from aegis_cluster.stream.views.relations import Relation, Tables


class Compiler:
    """Makes the relations of one view, as empty tables; see `RelationCompiler`.

    Its queries read only the tables that `define` has named.

    only_whole: if not empty, the reason why every query is recomputed as a whole.
    """

    def __init__(self, tables: Tables, *, only_whole: str = "") -> None:
        self.tables = tables
        self._only_whole = only_whole
        self._sources: dict[str, NamedRelation] = {}
        self._compiled: dict[str, NamedRelation] = {}

    def define(self, label: str, source: NamedRelation) -> str:
        name = f"{label}#{self.tables.new_name()}"
        self._sources[name] = source
        rows = renamed(source.relation.name, source.columns)
        self.tables.run(f"CREATE TEMPORARY VIEW {quoted(name)} AS {rows}")
        return name

    def create_and_bind(self, relation: Relation) -> Relation:
        relation.create()
        return relation

    def source(self, query: SyntaxTree) -> NamedRelation:
        text = syntax.sql_of(query)
        if text not in self._compiled:
            self._compiled[text] = self._compile(query, text)
        return self._compiled[text]

    def _compile(self, query: SyntaxTree, text: str) -> NamedRelation:
        names = self.tables.names(f"FROM ({text})")
        try:
            relation = self._following(deepcopy(query))
            types = self.tables.types(f"SELECT {', '.join(relation.columns)} FROM {relation.name}")
            if types == self.tables.types(f"FROM ({text})"):
                return NamedRelation(relation, names)
            reason = "the types of its columns"
        except Unsupported as error:
            reason = str(error)
        except RecursionError:
            reason = "its deep nesting"
        except duckdb.Error:
            reason = "names or functions that cannot be moved to another part of the query"
        inputs = (self._sources[table["table_name"]].relation for table in tables_in(query))
        return NamedRelation(
            self.create_and_bind(RecomputedQuery(self.tables, text, inputs, reason)), names
        )

    def _following(self, query: SyntaxTree) -> Relation:
        # Compiles a relation that follows the changes of its inputs incrementally.
        if self._only_whole:
            raise Unsupported(self._only_whole)
        self._read_definitions(query)
        if query["type"] == "SELECT_NODE":
            return Select(query, self).relation()
        if query["setop_type"] != "UNION":
            raise Unsupported(query["setop_type"].replace("_", " "))
        if syntax.modifier(query, "LIMIT"):
            raise Unsupported("LIMIT after UNION")
        parts = [self.source(child).relation for child in query["children"]]
        union = self.create_and_bind(Union(self.tables, parts))
        if query["setop_all"]:
            return union
        # Without aggregates, `RunningAggregates` keeps the distinct rows.
        return self.create_and_bind(RunningAggregates(self.tables, union, range(union.width)))

    def _read_definitions(self, query: SyntaxTree) -> None:
        """Replace the names of a query's WITH by those of their relations."""
        definitions = query["cte_map"]["map"]
        while definitions:
            definition = definitions.pop(0)
            name = definition["key"]
            value = definition["value"]
            if value["query_node"]["type"] == "RECURSIVE_CTE_NODE":
                raise Unsupported("WITH RECURSIVE")
            source = _with_names(self.source(value["query_node"]), value["aliases"])
            point_to(query, [name], self.define(name, source))

    def of_table(self, table: SyntaxTree) -> NamedRelation:
        if table["type"] == "BASE_TABLE":
            return _with_names(self._sources[table["table_name"]], table["column_name_alias"])
        if table["type"] == "SUBQUERY":
            source = self.of_subquery(table["subquery"]["node"])
            source = source and _with_names(source, table["column_name_alias"])
        elif table["type"] == "PIVOT":
            raise Unsupported("PIVOT")
        else:
            source = self._constant(syntax.select([syntax.star()], from_table=table))
        if source is None:
            raise Unsupported("a lateral join")
        return source

    def of_subquery(self, query: SyntaxTree) -> NamedRelation | None:
        return self.source(query) if self._binds(query) else None

    def _constant(self, query: SyntaxTree) -> NamedRelation | None:
        """Compile a query for the rows of a function, or of `VALUES`."""
        if not self._binds(query):
            return None
        if any(tables_in(query)):
            raise Unsupported("a subquery in the arguments of a table function")
        text = syntax.sql_of(query)
        return NamedRelation(
            self.create_and_bind(RecomputedQuery(self.tables, text, ())), self.tables.names(text)
        )

    def _binds(self, query: SyntaxTree) -> bool:
        try:
            self.tables.types(syntax.sql_of(query))
        except duckdb.Error:
            return False
        return True


def point_to(query: SyntaxTree, path: Sequence[str], name: str) -> None:
    """Let a query read a defined name wherever it has the table with this path."""
    wanted = [part.lower() for part in path]
    for table in [*tables_in(query)]:
        if [part.lower() for part in table["qualified_name"]["path"]] == wanted:
            rename_table(table, [name])


def _with_names(source: NamedRelation, first: Sequence[str]) -> NamedRelation:
    names = [*first, *source.columns[len(first) :]]
    return source._replace(columns=names[: len(source.columns)])
