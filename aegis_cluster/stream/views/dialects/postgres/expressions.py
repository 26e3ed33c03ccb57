"""Translates the expressions of a tree. A kind of node that has no entry here is not allowed.

The tree is PostgreSQL's analyzed query (`pg_node_tree`). A `Term` is an expression in DuckDB's SQL
with its source type, and a rule translates one function or operator.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import reduce
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views.dialects.postgres import moments
from aegis_cluster.stream.views.dialects.postgres.calls import (
    TEXTS,
    RuleCall,
    applied,
    chosen,
)
from aegis_cluster.stream.views.dialects.postgres.constants import constant_of, items_of
from aegis_cluster.stream.views.dialects.postgres.rules import EQUALITIES, RULES, sides_of
from aegis_cluster.stream.views.dialects.postgres.texts import JSON_PART, written
from aegis_cluster.stream.views.dialects.terms import Term, list_literal
from aegis_cluster.stream.views.syntax import Unsupported

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.postgres.locales import PgLocales
    from aegis_cluster.stream.views.dialects.postgres.objects import PgFunction, PgObjects
    from aegis_cluster.stream.views.dialects.postgres.trees import PgNode

_COLLATION_FIELDS: Final = (
    "varcollid", "constcollid", "funccollid", "opcollid", "resultcollid", "casecollid",
    "coalescecollid", "aggcollid", "wincollid", "minmaxcollid", "collOid",
)  # fmt: skip
_TESTS: Final = (
    "IS TRUE", "IS NOT TRUE", "IS FALSE", "IS NOT FALSE", "IS NULL", "IS NOT NULL",
)  # fmt: skip
_OF_THE_CLOCK: Final = {0: "date", 3: "timestamptz", 7: "timestamp"}
_IN_WORDS: Final = {
    "ARRAYEXPR": "an array", "ARRAYCOERCEEXPR": "an array", "SUBSCRIPTINGREF": "a subscript",
    "ROWEXPR": "a row as a value", "ROWCOMPAREEXPR": "comparing rows", "XMLEXPR": "XML",
    "FIELDSELECT": "a field of a row", "COERCETODOMAIN": "a cast to a domain",
    "GROUPINGFUNC": "GROUPING()", "NAMEDARGEXPR": "a named argument",
}  # fmt: skip


class PgExpressions(ABC):
    """The expressions of one level of a query. Its methods raise `Unsupported`."""

    def __init__(self, objects: PgObjects, locales: PgLocales) -> None:
        self._objects = objects
        self._locales = locales
        self._tested: list[Term] = []
        """The values of the open CASEs and subqueries, which their placeholders stand for."""
        self._readers: dict[str, Callable[[PgNode], Term]] = {
            "CONST": self._constant, "FUNCEXPR": self._function, "OPEXPR": self._operator,
            "BOOLEXPR": self._logic, "NULLTEST": self._null_test, "BOOLEANTEST": self._test,
            "DISTINCTEXPR": self._distinct, "NULLIFEXPR": self._null_if, "CASEEXPR": self._case,
            "COALESCEEXPR": self._coalesce, "MINMAXEXPR": self._extreme,
            "SCALARARRAYOPEXPR": self._any, "RELABELTYPE": self._relabelled,
            "COERCEVIAIO": self._through_text, "SQLVALUEFUNCTION": self._clock,
            "COLLATEEXPR": lambda node: self.term(node["arg"]),
            "CASETESTEXPR": lambda _: self._tested[-1], "PARAM": lambda _: self._tested[-1],
        }  # fmt: skip

    @abstractmethod
    def term(self, node: PgNode, *, may_be_json_part: bool = False) -> Term:
        """Translate an expression."""

    def _translated(self, node: PgNode, *, may_be_json_part: bool = False) -> Term:
        if (read := self._readers.get(node["node"])) is None:
            raise Unsupported(
                _IN_WORDS.get(node["node"], f"an expression of the kind {node['node']}")
            )
        term = read(node)
        # `JSON_PART` is the type of what `->` returns.
        if term.type == JSON_PART and not may_be_json_part:
            raise Unsupported("-> without a ->> after it")
        for collation in filter(None, map(node.get, _COLLATION_FIELDS)):
            self._locales.check(collation)
            term = replace(term, collation=collation)
        return term

    def _terms(self, nodes: Sequence[PgNode] | None) -> list[Term]:
        return [self.term(node) for node in nodes or ()]

    def _call(
        self, function: PgFunction, terms: Sequence[Term], result: int, node: PgNode
    ) -> RuleCall:
        kind = self._objects.type(result).name
        return RuleCall(terms, kind, node["inputcollid"], function.title, self._locales)

    def _constant(self, node: PgNode) -> Term:
        return constant_of(node["constvalue"], self._objects.type(node["consttype"]), self._objects)

    # ---- functions and operators

    def _function(self, node: PgNode) -> Term:
        function = self._objects.function(node["funcid"])
        if function.signature not in RULES or node["funcvariadic"]:
            raise Unsupported(function.title)
        call = self._call(function, self._terms(node["args"]), node["funcresulttype"], node)
        return applied(RULES[function.signature], call)

    def _operator(self, node: PgNode) -> Term:
        operator = self._objects.operator(node["opno"])
        if operator.signature not in RULES:
            raise Unsupported(operator.title)
        if "(jsonb," in operator.signature:
            document, path = node["args"]
            terms = [self.term(document, may_be_json_part=True), self._path(path)]
        else:
            terms = self._terms(node["args"])
        call = self._call(operator, terms, node["opresulttype"], node)
        return applied(RULES[operator.signature], call)

    def _path(self, node: PgNode) -> Term:
        if node["node"] == "CONST" and self._objects.type(node["consttype"]).item:
            return Term("", "_text", constant=tuple(key.constant for key in self._items(node)))
        return self.term(node)

    def _equality(self, node: PgNode, terms: Sequence[Term]) -> list[str]:
        """Return SQL for the two sides of a node that has the operator `=`."""
        operator = self._objects.operator(node["opno"])
        if operator.signature not in EQUALITIES:
            raise Unsupported(operator.title)
        return sides_of(RuleCall(terms, "bool", node["inputcollid"], "=", self._locales))

    def _any(self, node: PgNode) -> Term:
        operator = self._objects.operator(node["opno"])
        if operator.signature not in RULES:
            raise Unsupported(operator.title)
        value = self.term(node["args"][0])
        calls = [
            RuleCall([value, item], "bool", node["inputcollid"], operator.title, self._locales)
            for item in self._items(node["args"][1])
        ]
        tests = [applied(RULES[operator.signature], call).sql for call in calls]
        joiner, empty = (" OR ", "false") if node["useOr"] else (" AND ", "true")
        return Term(f"({joiner.join(tests) or empty})", "bool")

    def _items(self, array: PgNode) -> list[Term]:
        if array["node"] == "CONST":
            kind = self._objects.type(array["consttype"])
            return items_of(array["constvalue"], kind, self._objects)
        if array["node"] == "ARRAYEXPR" and not array["multidims"]:
            return self._terms(array["elements"])
        if array["node"] == "ARRAYCOERCEEXPR":
            return [self._with(item, array["elemexpr"]) for item in self._items(array["arg"])]
        raise Unsupported("ANY or ALL over a varying array")

    def _with(self, tested: Term, node: PgNode) -> Term:
        """Translate an expression that has a placeholder."""
        self._tested.append(tested)
        term = self.term(node)
        self._tested.pop()
        return term

    # ---- conditions

    def _logic(self, node: PgNode) -> Term:
        parts = [term.sql for term in self._terms(node["args"])]
        if node["boolop"] == "not":
            return Term(f"(NOT {parts[0]})", "bool")
        return Term("(" + f" {node['boolop'].upper()} ".join(parts) + ")", "bool")

    def _null_test(self, node: PgNode) -> Term:
        value = _not_json(self.term(node["arg"]))
        return Term(f"({value.text or value.sql} IS {'NOT ' * node['nulltesttype']}NULL)", "bool")

    def _test(self, node: PgNode) -> Term:
        return Term(f"({self.term(node['arg']).sql} {_TESTS[node['booltesttype']]})", "bool")

    def _distinct(self, node: PgNode) -> Term:
        left, right = self._equality(node, self._terms(node["args"]))
        return Term(f"({left} IS DISTINCT FROM {right})", "bool")

    # ---- choices

    def _null_if(self, node: PgNode) -> Term:
        terms = self._terms(node["args"])
        left, right = self._equality(node, terms)
        # `chosen` gives the alternatives one type, and passes their SQL to the function.
        return chosen(
            terms[:1], lambda sql: f"CASE WHEN {left} = {right} THEN NULL ELSE {sql[0]} END"
        )

    def _case(self, node: PgNode) -> Term:
        if node["arg"] is None:
            tests = [self.term(when["expr"]) for when in node["args"]]
        else:
            tested = self.term(node["arg"])
            tests = [self._with(tested, when["expr"]) for when in node["args"]]
        results = self._terms([*(when["result"] for when in node["args"]), node["defresult"]])

        def case(values: Sequence[str]) -> str:
            whens = (f"WHEN {t.sql} THEN {value}" for t, value in zip(tests, values, strict=False))
            return f"CASE {' '.join(whens)} ELSE {values[-1]} END"

        return chosen(results, case)

    def _coalesce(self, node: PgNode) -> Term:
        terms = [*map(_not_json, self._terms(node["args"]))]
        return chosen(terms, lambda values: f"coalesce({', '.join(values)})")

    def _extreme(self, node: PgNode) -> Term:
        def better(first: Term, second: Term) -> Term:
            """Of equal values, the first one counts."""
            call = RuleCall([second, first], "bool", node["inputcollid"], "", self._locales)
            test = (" < " if node["op"] else " > ").join(sides_of(call, is_ordered=True))
            test += f" OR {first.sql} IS NULL"
            return chosen(
                [second, first], lambda sql: f"CASE WHEN {test} THEN {sql[0]} ELSE {sql[1]} END"
            )

        if len(node["args"]) > 5:  # its text would grow fourfold with each
            raise Unsupported("GREATEST or LEAST of more than five values")
        return reduce(better, self._terms(node["args"]))

    # ---- casts

    def _relabelled(self, node: PgNode) -> Term:
        return self._cast(self.term(node["arg"]), node["resulttype"])

    def _cast(self, term: Term, oid: int) -> Term:
        """Return a value as another type with the same bytes."""
        kind = self._objects.type(oid)
        if kind.name == term.type:
            return term
        if term.type not in ("text", "varchar") or kind.name not in TEXTS:
            raise Unsupported(f"a cast of {term.type} to {kind.title}")
        if kind.name == "bpchar":
            return Term(f"rtrim({term.sql}, ' ')", "bpchar")
        return replace(term, type=kind.name)

    def _through_text(self, node: PgNode) -> Term:
        kind = self._objects.type(node["resulttype"])
        # `written` gives SQL for the text that PostgreSQL prints.
        text = Term(written(self.term(node["arg"])), "text")
        if kind.name in TEXTS:
            return self._cast(text, node["resulttype"])
        if kind.name == "anyenum":
            is_member = f"{text.sql} IN {list_literal(kind.members)}"
            # The macro `aegis_guard` fails unless its condition holds.
            sql = f"aegis_guard({text.sql}, {is_member}, 'an unknown member')"
            return Term(sql, kind.name, members=kind.members)
        if (rule := RULES.get(f"text::{kind.name}")) is None:
            raise Unsupported(f"a cast of text to {kind.title}")
        return applied(rule, RuleCall([text], kind.name, 0, "", self._locales))

    def _clock(self, node: PgNode) -> Term:
        if (kind := _OF_THE_CLOCK.get(node["op"])) is None:
            raise Unsupported("current_time, current_user or the like")
        now = Term("now()", "timestamptz")
        if kind == "timestamptz":
            return now
        return Term(f"CAST({moments.local(now, self._locales.zone())} AS {kind.upper()})", kind)


def _not_json(term: Term) -> Term:
    if term.type.startswith("json"):  # CDC delivers the document `null` as NULL
        raise Unsupported("asking whether JSON is null")
    return term
