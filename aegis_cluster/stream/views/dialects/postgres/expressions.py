"""Translates the expressions of a tree. A kind of node that has no entry here is not allowed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import reduce
from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.views.dialects.postgres import documents, moments
from aegis_cluster.stream.views.dialects.postgres.calls import (
    TEXTS,
    RuleCall,
    applied,
    unify_branches,
)
from aegis_cluster.stream.views.dialects.postgres.constants import constant_of, items_of
from aegis_cluster.stream.views.dialects.postgres.rules import EQUALITIES, RULES, sides_of
from aegis_cluster.stream.views.dialects.postgres.texts import JSON_PART, written
from aegis_cluster.stream.views.dialects.postgres.trees import names_in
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
    "ROWCOMPAREEXPR": "comparing rows", "XMLEXPR": "XML",
    "FIELDSELECT": "a field of a row", "COERCETODOMAIN": "a cast to a domain",
    "GROUPINGFUNC": "GROUPING()", "NAMEDARGEXPR": "a named argument",
}  # fmt: skip
_ONLY_IN_JSON: Final = {
    JSON_PART: "-> without a ->> after it",
    documents.ROW: "a row as a value",
    documents.DOCUMENT_ARRAY: "an array of rows or documents",
}
"""The types that only functions of JSON may take."""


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
            "ROWEXPR": self._row,
            "COLLATEEXPR": lambda node: self.term(node["arg"]),
            "CASETESTEXPR": lambda _: self._tested[-1], "PARAM": lambda _: self._tested[-1],
        }  # fmt: skip

    @abstractmethod
    def term(self, node: PgNode, *, is_in_json: bool = False) -> Term:
        """Translate an expression."""

    def _translated(self, node: PgNode, *, is_in_json: bool = False) -> Term:
        if (read := self._readers.get(node["node"])) is None:
            raise Unsupported(
                _IN_WORDS.get(node["node"], f"an expression of the kind {node['node']}")
            )
        term = read(node)
        if term.type in _ONLY_IN_JSON and not is_in_json:
            raise Unsupported(_ONLY_IN_JSON[term.type])
        for collation in filter(None, map(node.get, _COLLATION_FIELDS)):
            self._locales.check(collation)
            term = replace(term, collation=collation)
        return term

    def _terms(self, nodes: Sequence[PgNode] | None) -> list[Term]:
        return [self.term(node) for node in nodes or ()]

    def _json_values(self, nodes: Sequence[PgNode] | None) -> list[Term]:
        """Translate the values from which a document is built."""
        if self._objects.has_enum_with_json_cast():
            raise Unsupported("a cast of an enum to JSON")
        terms = [self.term(node, is_in_json=True) for node in nodes or ()]
        if any(term.type == JSON_PART for term in terms):
            raise Unsupported(_ONLY_IN_JSON[JSON_PART])
        return terms

    def _row(self, node: PgNode) -> Term:
        if self._objects.type(node["row_typeid"]).name != documents.ROW:
            raise Unsupported("a cast of a row")
        fields = zip(names_in(node["colnames"]), self._json_values(node["args"]), strict=True)
        return Term("true", documents.ROW, fields=tuple(fields))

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
        translate = self._json_values if function.signature in documents.RULES else self._terms
        call = self._call(function, translate(node["args"]), node["funcresulttype"], node)
        return applied(RULES[function.signature], call)

    def _operator(self, node: PgNode) -> Term:
        operator = self._objects.operator(node["opno"])
        if operator.signature not in RULES:
            raise Unsupported(operator.title)
        if "(jsonb," in operator.signature:
            document, path = node["args"]
            terms = [self.term(document, is_in_json=True), self._path(path)]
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
        value = self.term(node["arg"])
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
        return unify_branches(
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

        return unify_branches(results, case)

    def _coalesce(self, node: PgNode) -> Term:
        terms = self._terms(node["args"])
        return unify_branches(terms, lambda values: f"coalesce({', '.join(values)})")

    def _extreme(self, node: PgNode) -> Term:
        def better(first: Term, second: Term) -> Term:
            """Of equal values, the first one counts."""
            call = RuleCall([second, first], "bool", node["inputcollid"], "", self._locales)
            test = (" < " if node["op"] else " > ").join(sides_of(call, is_ordered=True))
            test += f" OR {first.sql} IS NULL"
            return unify_branches(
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
        value = self.term(node["arg"])
        if (value.type, kind.name) == ("json", "jsonb"):
            return documents.as_jsonb(value)
        if (value.type, kind.name) == ("jsonb", "json"):
            return Term(value.sql, "json", jsonb=value.sql)
        text = Term(written(value), "text")
        if kind.name in TEXTS:
            return self._cast(text, node["resulttype"])
        if kind.name == "anyenum":
            is_member = f"{text.sql} IN {list_literal(kind.members)}"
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
