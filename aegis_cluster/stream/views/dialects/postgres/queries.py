"""Translates the clauses of a tree: FROM, GROUP BY, windows, subqueries and set operations."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.stream.views.dialects.postgres import documents, trees
from aegis_cluster.stream.views.dialects.postgres.aggregates import (
    AGGREGATES,
    WINDOW_FUNCTIONS,
)
from aegis_cluster.stream.views.dialects.postgres.calls import (
    AggregateCall,
    RuleCall,
    applied,
    distinct_key,
    equality_key,
    numeric_text,
    order_key,
    pack_with_scale,
    unify_types,
    unpack_with_scale,
)
from aegis_cluster.stream.views.dialects.postgres.expressions import PgExpressions
from aegis_cluster.stream.views.dialects.postgres.rules import RULES
from aegis_cluster.stream.views.dialects.postgres.trees import (
    PgNode,
    names_in,
    nodes_below,
    results_of,
)
from aegis_cluster.stream.views.dialects.row_order import (
    RowOrder,
    SortTerm,
    UnorderedLists,
    order_sql,
)
from aegis_cluster.stream.views.dialects.terms import Term
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.inputs import PgInputs
    from aegis_cluster.stream.views.dialects.postgres.locales import PgLocales
    from aegis_cluster.stream.views.dialects.postgres.objects import PgObjects

_REFUSED: Final = {
    "hasRecursive": "WITH RECURSIVE",
    "hasTargetSRFs": "a function that returns rows",
    "groupingSets": "GROUPING SETS, ROLLUP or CUBE",
    "rowMarks": "FOR UPDATE",
}
_JOINS: Final = ("JOIN", "LEFT JOIN", "FULL JOIN", "RIGHT JOIN")
_SET_OPERATIONS: Final = {1: "UNION", 2: "INTERSECT", 3: "EXCEPT"}
_LISTING: Final = {"string_agg(text,text)", "array_agg(anynonarray)", *documents.AGGREGATES}
"""The aggregates whose result depends on the order of the rows."""
_SORTS_ITSELF: Final = "jsonb_object_agg(any,any)"
_IGNORING_ORDER: Final = {
    "VAR", "SUBLINK", "ROWEXPR", "COALESCEEXPR", "CASEEXPR", "NULLIFEXPR", "NULLTEST",
    "RELABELTYPE", "COERCEVIAIO", "COLLATEEXPR",
    "||", "concat", "concat_ws", "lower", "upper", "text", "length", "char_length", "count",
    "cardinality", "array_length", "array_to_string",
    *(signature.partition("(")[0] for signature in (*_LISTING, *documents.RULES)),
}  # fmt: skip
"""The kinds of nodes, the operators and the functions that may get a list without an order."""
_EXISTS: Final = 0
_ANY: Final = 2
_SCALAR: Final = 4
_ROWS: Final = 0x4
_GROUPS_OR_EXCLUDE: Final = 0x38008
_STARTS: Final = {
    0x20: "UNBOUNDED PRECEDING", 0x200: "CURRENT ROW", 0x800: "{} PRECEDING",
    0x2000: "{} FOLLOWING",
}  # fmt: skip
_ENDS: Final = {
    0x100: "UNBOUNDED FOLLOWING", 0x400: "CURRENT ROW", 0x1000: "{} PRECEDING",
    0x4000: "{} FOLLOWING",
}  # fmt: skip
"""The bits of a window's `frameOptions`."""


class PgSelect(NamedTuple):
    """A translated query, whose results may still be given another form.

    head, rest: the SQL before and after them.
    order: that of its rows, if it was asked for.
    """

    terms: Sequence[Term]
    head: str
    rest: str
    order: RowOrder = RowOrder()

    def sql(self, columns: Sequence[str] | None = None) -> str:
        """Return it with these results, or with all of them as `c0`, `c1`, …."""
        if columns is None:
            columns = [f"{pack_with_scale(term)} AS c{at}" for at, term in enumerate(self.terms)]
            columns += self.order.columns()
        return f"{self.head} {', '.join(columns) or 1}{self.rest}"


class PgQuery(PgExpressions):
    """One level of a query.

    outer: the level around it.
    """

    def __init__(
        self,
        query: PgNode,
        objects: PgObjects,
        locales: PgLocales,
        inputs: PgInputs,
        outer: PgQuery | None = None,
    ) -> None:
        super().__init__(objects, locales)
        self._inputs = inputs
        self.query = query
        self.levels: list[PgQuery] = [self, *(outer.levels if outer else ())]
        self.named: dict[object, PgSelect] = {}
        """The queries of its WITH by their names, and at the top also the views by their ids. All
        readers of one get the same text, which is then computed once."""
        self._columns: dict[int, Callable[[PgNode], Term]] = {}
        """The function that translates the columns of each entry of FROM."""
        self._keys: dict[str, Term] | None = None
        """While it translates expressions over groups, their keys by their SQL."""
        self._row_order: RowOrder | None = None
        """The order of the rows of FROM, if anything needs it."""
        self._unordered = UnorderedLists()
        self._readers |= {
            "VAR": self._variable, "AGGREF": self._aggregate, "WINDOWFUNC": self._window_function,
            "SUBLINK": self._subquery,
        }  # fmt: skip

    def below(self, query: PgNode, *, with_order: bool = False) -> PgSelect:
        level = PgQuery(query, self._objects, self._locales, self._inputs, self)
        return level.select(with_order=with_order)

    def select(self, *, with_order: bool = False) -> PgSelect:
        query = self.query
        for field, words in _REFUSED.items():
            if query[field]:
                raise Unsupported(words)
        is_grouped = query["hasAggs"] or query["groupClause"] or query["havingQual"]
        keeps_rows = not (is_grouped or query["distinctClause"])
        if (with_order and keeps_rows) or any(map(self._lacks_order, _own_aggregates(query))):
            self._row_order = RowOrder()
        rest = self._from()
        if condition := query["jointree"]["quals"]:
            rest += f" WHERE {self.term(condition).sql}"
        if is_grouped:
            self._keys = dict(map(self._group_key, query["groupClause"] or ()))
        terms = self._terms([entry["expr"] for entry in results_of(query)])
        having = f" HAVING {self.term(query['havingQual']).sql}" if query["havingQual"] else ""
        head = self._head(terms)
        ending = self._ending()
        order = self._result_order(terms, keeps_rows=keeps_rows) if with_order else RowOrder()
        if self._keys:  # the expressions have added those that depend on a primary key
            rest += f" GROUP BY {', '.join(self._keys)}"
        return PgSelect(terms, head, rest + having + ending, order)

    # ---- the order of rows

    def _lacks_order(self, aggregate: PgNode) -> bool:
        signature = self._objects.function(aggregate["aggfnoid"]).signature
        is_sorted = aggregate["aggorder"] or aggregate["aggdistinct"] or signature == _SORTS_ITSELF
        return signature in _LISTING and not is_sorted

    def _extend_order(self, order: RowOrder) -> None:
        if self._row_order is not None:
            self._row_order = self._row_order.then(order)

    def _result_order(self, terms: Sequence[Term], *, keeps_rows: bool) -> RowOrder:
        written = RowOrder(self._sort_terms(self.query["sortClause"] or ()))
        if keeps_rows and self._row_order is not None:
            return written.then(self._row_order)
        is_by_groups = self._keys is not None and not self.query["distinctClause"]
        values = list(self._keys or ()) if is_by_groups else [*map(pack_with_scale, terms)]
        return written.then(RowOrder(tie_breakers=values))

    # ---- FROM

    def _from(self) -> str:
        if operation := self.query["setOperations"]:
            while (leftmost := operation["larg"])["node"] != "RANGETBLREF":
                operation = leftmost
            parts = (entry.get("subquery") or {} for entry in self.query["rtable"])
            if self._row_order is not None and any(part.get("sortClause") for part in parts):
                raise Unsupported("a list without ORDER BY over sorted parts of a UNION")
            combined = self._combined(self.query["setOperations"])
            return f" FROM {self._derived(leftmost['rtindex'], *combined)}"
        items = [*map(self._item, self.query["jointree"]["fromlist"] or ())]
        return f" FROM {' CROSS JOIN '.join(items)}" if items else ""

    def _item(self, node: PgNode) -> str:
        number = node["rtindex"]
        entry = self.query["rtable"][number - 1]
        if node["node"] == "JOINEXPR":
            left = self._item(node["larg"])
            right = self._item(node["rarg"])
            condition = self.term(node["quals"]).sql if node["quals"] else "true"
            return f"({left} {_JOINS[node['jointype']]} {right} ON {condition})"
        if entry["lateral"]:
            raise Unsupported("LATERAL")
        if entry["rtekind"] == trees.TABLE and not self._objects.relation(entry["relid"]).query:
            return self._table(number, entry)
        if entry["rtekind"] == trees.VALUES:
            if self._row_order is not None:
                raise Unsupported("a list without ORDER BY over VALUES")
            return self._derived(number, *self._values(entry["values_lists"]))
        select = self._select_of(entry)
        return self._derived(number, select.sql(), select.terms, select.order)

    def _select_of(self, entry: PgNode) -> PgSelect:
        with_order = self._row_order is not None
        if entry["rtekind"] == trees.SUBQUERY:
            return self.below(entry["subquery"], with_order=with_order)
        if entry["rtekind"] == trees.TABLE:
            owner = self.levels[-1]
            name = entry["relid"]
            query = self._objects.relation(name).query
        elif entry["rtekind"] == trees.WITH:
            owner = self.levels[entry["ctelevelsup"]]
            name = str(entry["ctename"])
            (query,) = (c["ctequery"] for c in owner.query["cteList"] if str(c["ctename"]) == name)
        else:
            raise Unsupported("a function in FROM")
        assert query is not None
        if (name, with_order) not in owner.named:
            owner.named[name, with_order] = owner.below(query, with_order=with_order)
        return owner.named[name, with_order]

    def _table(self, number: int, entry: PgNode) -> str:
        relation = self._objects.relation(entry["relid"])
        if entry["tablesample"] or (relation.has_parts and not entry["inh"]):
            raise Unsupported("TABLESAMPLE or ONLY")
        alias = self._inputs.new_alias()

        def column(variable: PgNode) -> Term:
            name = self._objects.attributes(entry["relid"])[variable["varattno"]]
            kind = self._objects.type(variable["vartype"])
            return self._inputs.column(relation.full_name, alias, name, kind)

        self._columns[number] = column
        if self._row_order is not None:
            columns = self._objects.columns(entry["relid"])
            variables = {name: {"varattno": at, "vartype": kind} for at, name, kind in columns}
            key = self._inputs.key(relation.full_name) or variables
            self._extend_order(RowOrder(tie_breakers=[column(variables[name]).sql for name in key]))
        return f"{self._inputs.path(relation.full_name)} AS {alias}"

    def _derived(
        self, number: int, sql: str, models: Sequence[Term], order: RowOrder | None = None
    ) -> str:
        alias = self._inputs.new_alias()
        by_values = RowOrder(tie_breakers=[f"{alias}.c{at}" for at in range(len(models))])
        self._extend_order(by_values if order is None else order.outside(alias))
        columns = [unpack_with_scale(f"{alias}.c{at}", model) for at, model in enumerate(models)]
        if self.has_outer_join and number in self._whole_rows:
            # A row of nulls differs from the null that an outer join puts in a row's place.
            names = "".join(f"c{at}, " for at in range(len(models)))
            names += "".join(f"o{at}, " for at in range(len(order.terms if order else ())))
            sql = f"SELECT {names}true AS present FROM ({sql}) AS {self._inputs.new_alias()}"
            columns.append(Term(f"{alias}.present", "bool"))
        self._columns[number] = lambda variable: columns[variable["varattno"] - 1]
        return f"({sql}) AS {alias}"

    def _variable(self, node: PgNode) -> Term:
        if levels := node["varlevelsup"]:
            return self.levels[levels].term({**node, "varlevelsup": 0})
        if (number := node["varattno"]) < 1:
            raise Unsupported("a whole row, or a column of the system")
        entry = self.query["rtable"][node["varno"] - 1]
        if entry["rtekind"] == trees.JOIN:
            return self.term(entry["joinaliasvars"][number - 1])
        if entry["rtekind"] == trees.GROUP:
            return self.term(entry["groupexprs"][number - 1])
        return self._columns[node["varno"]](node)

    # ---- whole rows

    @cached_property
    def has_outer_join(self) -> bool:
        return any(entry.get("jointype") for entry in self.query["rtable"] or ())

    @cached_property
    def _whole_rows(self) -> set[int]:
        """The entries of FROM that may be read as a whole."""
        return {node["varno"] for node in nodes_below(self.query) if node.get("varattno") == 0}

    def _whole_row(self, node: PgNode) -> Term:
        level = self.levels[node["varlevelsup"]]
        entry = level.query["rtable"][node["varno"] - 1]
        if entry["rtekind"] == trees.JOIN or (entry["alias"] or {}).get("colnames"):
            raise Unsupported("a whole row of a join, or with renamed columns")

        def column(number: int, kind: int = 0) -> Term:
            return self.term({**node, "varattno": number, "vartype": kind})

        relation = self._objects.relation(entry["relid"]) if entry.get("relid") else None
        if relation is None:
            names = names_in(entry["eref"]["colnames"])
            columns = [(number, name, 0) for number, name in enumerate(names, 1)]
        else:
            columns = self._objects.columns(entry["relid"])
        fields = {number: (name, column(number, kind)) for number, name, kind in columns}
        if not level.has_outer_join:
            present = "true"
        elif relation is None or relation.query:
            present = column(len(fields) + 1).sql
        else:
            key = self._inputs.key(relation.full_name)
            parts = (term for name, term in fields.values() if name in key or not key)
            present = " OR ".join(f"{term.sql} IS NOT NULL" for term in parts)
        return Term(present, documents.ROW, fields=tuple(fields.values()))

    # ---- set operations

    def _combined(self, node: PgNode) -> tuple[str, Sequence[Term]]:
        """Return the SQL of a set operation or of one of its queries, and models of its results."""
        if node["node"] == "RANGETBLREF":
            select = self.below(self.query["rtable"][node["rtindex"] - 1]["subquery"])
            return select.sql(), select.terms
        sides = [self._combined(node[side]) for side in ("larg", "rarg")]
        aliases = [self._inputs.new_alias() for _ in sides]
        rows = [
            [unpack_with_scale(f"{alias}.c{at}", model) for at, model in enumerate(models)]
            for alias, (_, models) in zip(aliases, sides, strict=True)
        ]
        types = node["colTypes"][1:]  # a letter says what the list has
        columns, models = _in_one_form(
            [[*map(self._coerced, row, types, strict=False)] for row in rows]
        )
        if not (node["all"] and node["op"] == 1):
            for model in models:
                # Raises `Unsupported` for a type whose equal values may look different.
                distinct_key(model)
        parts = []
        for alias, (sql, _), row in zip(aliases, sides, columns, strict=True):
            is_same = row == [f"{alias}.c{at} AS c{at}" for at in range(len(row))]
            parts.append(
                f"({sql})" if is_same else f"(SELECT {', '.join(row)} FROM ({sql}) AS {alias})"
            )
        return f" {_SET_OPERATIONS[node['op']]}{' ALL' * node['all']} ".join(parts), models

    def _coerced(self, term: Term, oid: int) -> Term:
        kind = self._objects.type(oid)
        if kind.name == term.type or (rule := RULES.get(f"{kind.name}({term.type})")) is None:
            return self._cast(term, oid)
        coerced = applied(rule, RuleCall([term], kind.name, 0, "", self._locales))
        return replace(coerced, is_unordered=term.is_unordered)

    def _values(self, lists: Sequence[Sequence[PgNode]]) -> tuple[str, Sequence[Term]]:
        columns, models = _in_one_form([*map(self._terms, lists)])
        return " UNION ALL ".join(f"SELECT {', '.join(row)}" for row in columns), models

    # ---- groups

    def term(self, node: PgNode, *, is_in_json: bool = False) -> Term:
        translate = partial(self._term, node, is_in_json=is_in_json)
        return self._unordered.follow(translate, partial(self._ignores_order, node))

    def _ignores_order(self, node: PgNode) -> bool:
        if oid := node.get("funcid") or node.get("aggfnoid"):
            return self._objects.function(oid).name in _IGNORING_ORDER
        if node["node"] == "OPEXPR":
            return self._objects.operator(node["opno"]).name in _IGNORING_ORDER
        return node["node"] in _IGNORING_ORDER

    def _term(self, node: PgNode, *, is_in_json: bool) -> Term:
        if is_in_json and node.get("varattno") == 0:
            return self._whole_row(node)
        keys = self._keys
        if keys is None or not _is_of_one_row(node):
            return self._translated(node, is_in_json=is_in_json)
        with self._over_rows():
            term = self._translated(node, is_in_json=True)
        if term.type != documents.ROW and (key := keys.get(term.sql)):
            return replace(term, places=key.places, text=key.text)
        if node["node"] != "VAR" or node["varlevelsup"]:
            return self._translated(node, is_in_json=is_in_json)
        if not self.query["constraintDeps"]:
            raise Unsupported("a column that is not grouped")
        keys.setdefault(term.text or term.sql, term)  # a grouped primary key determines it
        return term

    @contextmanager
    def _over_rows(self) -> Iterator[None]:
        keys = self._keys
        self._keys = None
        yield
        self._keys = keys

    def _entry(self, clause: PgNode, entries: Sequence[PgNode] | None = None) -> PgNode:
        """Return the expression that a term of GROUP BY, ORDER BY or DISTINCT stands for."""
        wanted = clause["tleSortGroupRef"]
        found = (e for e in entries or self.query["targetList"] if e["ressortgroupref"] == wanted)
        expression: PgNode = next(found)["expr"]
        return expression

    def _group_key(self, clause: PgNode) -> tuple[str, Term]:
        if not _is_of_one_row(node := self._entry(clause)):
            raise Unsupported("a subquery in GROUP BY")
        term = self.term(node)
        sql = distinct_key(replace(term, places=""))
        return sql, replace(term, places=term.places and f"max(DISTINCT {term.places})", text="")

    def _aggregate(self, node: PgNode) -> Term:
        function = self._objects.function(node["aggfnoid"])
        if function.signature not in AGGREGATES or node["agglevelsup"] or node["aggvariadic"]:
            raise Unsupported(function.title)
        entries = node["args"] or ()
        with self._over_rows():
            takes_rows = function.signature in (*documents.AGGREGATES, "array_agg(anynonarray)")
            translate = self._json_values if takes_rows else self._terms
            terms = translate([entry["expr"] for entry in entries if not entry["resjunk"]])
            condition = self.term(node["aggfilter"]).sql if node["aggfilter"] else ""
            is_ordered = function.signature in _LISTING
            clauses = node["aggorder"] or (node["aggdistinct"] or ())[:1] if is_ordered else ()
            order = self._order(clauses, entries)
        call = self._call(function, terms, node["aggtype"], node)
        use = AggregateCall(call, bool(node["aggdistinct"]), order, condition)
        if self._row_order is None or not self._lacks_order(node):
            return AGGREGATES[function.signature](use)
        row_order = order_sql(self._row_order.terms) or "NULL"
        listed = AGGREGATES[function.signature](use._replace(row_order=row_order))
        return replace(listed, is_unordered=True)

    # ---- windows

    def _window_function(self, node: PgNode) -> Term:
        function = self._objects.function(node["winfnoid"])
        rule = (AGGREGATES | WINDOW_FUNCTIONS).get(function.signature)
        if rule is None or node.get("ignore_nulls"):
            raise Unsupported(function.title)
        (window,) = (w for w in self.query["windowClause"] if w["winref"] == node["winref"])
        keys = [equality_key(self.term(self._entry(c))) for c in window["partitionClause"] or ()]
        order = self._order(window["orderClause"] or ())
        parts = [f"PARTITION BY {', '.join(keys)}" * bool(keys), f"ORDER BY {order}" * bool(order)]
        frame = self._frame(window)
        if frame.startswith("ROWS") and not order and frame.count("UNBOUNDED") < 2:
            raise Unsupported("ROWS without ORDER BY")
        condition = self.term(node["aggfilter"]).sql if node["aggfilter"] else ""
        call = self._call(function, self._terms(node["args"]), node["wintype"], node)
        return rule(AggregateCall(call, False, order, condition, f"({' '.join([*parts, frame])})"))

    def _frame(self, window: PgNode) -> str:
        options = window["frameOptions"]
        has_offsets = window["startOffset"] or window["endOffset"]
        if options & _GROUPS_OR_EXCLUDE or (has_offsets and not options & _ROWS):
            raise Unsupported("a window with GROUPS, EXCLUDE or a RANGE of values")
        bounds = [
            words.format(window[field] and self._count(window[field]))
            for field, forms in (("startOffset", _STARTS), ("endOffset", _ENDS))
            for bit, words in forms.items()
            if options & bit
        ]
        return f"{'ROWS' if options & _ROWS else 'RANGE'} BETWEEN {' AND '.join(bounds)}"

    # ---- DISTINCT, ORDER BY and LIMIT

    def _head(self, terms: Sequence[Term]) -> str:
        if not (clauses := self.query["distinctClause"]):
            return "SELECT"
        if not self.query["hasDistinctOn"]:
            for term in terms:
                distinct_key(term)
            return "SELECT DISTINCT"
        if len(self.query["sortClause"] or ()) <= len(clauses) < len(self.query["targetList"]):
            raise Unsupported("DISTINCT ON without an order within its groups")
        keys = (equality_key(self.term(self._entry(clause))) for clause in clauses)
        return f"SELECT DISTINCT ON ({', '.join(keys)})"

    def _ending(self) -> str:
        query = self.query
        fields = {"LIMIT": query["limitCount"], "OFFSET": query["limitOffset"]}
        limits = "".join(f" {word} {self._count(node)}" for word, node in fields.items() if node)
        if not (limits or query["hasDistinctOn"]):
            return ""
        if limits and query["limitOption"]:
            raise Unsupported("WITH TIES")
        if limits and not query["sortClause"]:
            raise Unsupported("LIMIT without ORDER BY")
        order = self._order(query["sortClause"] or ())
        return f" ORDER BY {order}" * bool(order) + limits

    def _count(self, node: PgNode) -> int:
        count = self.term(node).constant
        if not isinstance(count, int) or count < 0:
            raise Unsupported("a number of rows that is no constant")
        return count

    def _order(self, clauses: Sequence[PgNode], entries: Sequence[PgNode] | None = None) -> str:
        return order_sql(self._sort_terms(clauses, entries))

    def _sort_terms(
        self, clauses: Sequence[PgNode], entries: Sequence[PgNode] | None = None
    ) -> list[SortTerm]:
        parts = []
        for clause in clauses:
            operator = self._objects.operator(clause["sortop"])
            if operator.name not in "<>" or not operator.is_built_in:
                raise Unsupported(f"ORDER BY with {operator.title}")
            term = self.term(self._entry(clause, entries))
            direction = "ASC" if operator.name == "<" else "DESC"
            nulls = "FIRST" if clause["nulls_first"] else "LAST"
            key = order_key(term, term.collation, self._locales)
            parts.append(SortTerm(key, f"{direction} NULLS {nulls}"))
        return parts

    # ---- subqueries

    def _subquery(self, node: PgNode) -> Term:
        query = node["subselect"]
        if node["subLinkType"] == _EXISTS:
            is_plain = not (query["hasAggs"] or query["groupClause"] or query["havingQual"])
            if is_plain and not (
                query["limitOffset"] or query["setOperations"] or query["limitCount"]
            ):
                query = {
                    **query,
                    "targetList": None,
                    "distinctClause": None,
                    "hasDistinctOn": False,
                }
            return Term(f"EXISTS ({self.below(query).sql()})", "bool")
        test = node["testexpr"]
        is_in = node["subLinkType"] == _ANY and test["node"] == "OPEXPR"
        if not is_in and node["subLinkType"] != _SCALAR:
            raise Unsupported("ALL, ARRAY or several columns of a subquery")
        select = self.below(query)
        (result,) = select.terms
        if node["subLinkType"] == _SCALAR:
            return replace(
                unpack_with_scale(f"({select.sql()})", result), collation=result.collation
            )
        terms = [self.term(test["args"][0]), self._with(result, test["args"][1])]
        left, right = self._equality(test, terms)
        if right != result.sql and query["distinctClause"] and " LIMIT " in select.rest:
            raise Unsupported("a cast of a subquery with DISTINCT and LIMIT")
        return Term(f"({left} IN ({select.sql([right])}))", "bool")


def _own_aggregates(query: PgNode) -> list[PgNode]:
    """Return the aggregates of a query without those of its subqueries."""
    nodes = [*nodes_below([query["targetList"], query["havingQual"]])]
    subqueries = [node["subselect"] for node in nodes if node["node"] == "SUBLINK"]
    inner = {*map(id, nodes_below(subqueries))}
    return [node for node in nodes if node["node"] == "AGGREF" and id(node) not in inner]


def _is_of_one_row(node: PgNode) -> bool:
    kinds = {each["node"] for each in nodes_below(node)}
    return kinds.isdisjoint(("AGGREF", "WINDOWFUNC", "SUBLINK", "PARAM"))


def _in_one_form(rows: Sequence[Sequence[Term]]) -> tuple[list[list[str]], list[Term]]:
    """Return the columns of rows that are put together, and a model of each column."""
    columns = []
    models = []
    for at, terms in enumerate(zip(*rows, strict=True)):
        model, values = unify_types(terms)
        if model.places:
            values = [*map(numeric_text, terms)]
        columns.append([f"{value} AS c{at}" for value in values])
        models.append(model)
    return [[*row] for row in zip(*columns, strict=True)], models
