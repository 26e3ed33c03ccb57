"""Translates sqlglot's expressions. A kind of node that has no entry here is not allowed."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import replace
from inspect import signature
from typing import Any, Final

from sqlglot import exp

from aegis_cluster.stream.views.dialects.parsed.rules import NULL, DialectRules, as_template
from aegis_cluster.stream.views.dialects.parsed.trees import (
    FUNCTION_PREFIX,
    require_only,
    words_for,
)
from aegis_cluster.stream.views.dialects.terms import Term, text_literal
from aegis_cluster.stream.views.syntax import Unsupported

_COMPARISONS: Final = {
    "eq": "=", "neq": "<>", "lt": "<", "lte": "<=", "gt": ">", "gte": ">=",
    "nullsafeeq": "IS NOT DISTINCT FROM", "nullsafeneq": "IS DISTINCT FROM",
}  # fmt: skip
_LOOSELY_BOUND: Final = ("mod", "intdiv", "dpipe")
"""Parsers disagree on the precedence of these operators."""
CHOICES: Final = ("coalesce", "ifnull", "nullif", "if", "iif")
CAST: Final = "cast_to"
"""The function that stands for a CAST; its second argument has the type's words."""


class ParsedExpressions(ABC):
    """The expressions of one level of a query. Its methods raise `Unsupported`."""

    def __init__(self, rules: DialectRules) -> None:
        self._rules = rules
        self._readers: dict[str, Callable[[Any], Term]] = {
            **dict.fromkeys(_COMPARISONS, self._comparison),
            **dict.fromkeys(rules.operators, self._operator),
            "paren": lambda node: self.term(node.this), "null": lambda _: NULL,
            "literal": self._literal, "boolean": self._boolean, "introducer": self._introduced,
            "and": self._logic, "or": self._logic, "not": self._not, "is": self._is,
            "between": self._between, "in": self._in, "like": self._like, "case": self._case,
            "anonymous": self._function, "interval": self._interval,
        }  # fmt: skip

    @abstractmethod
    def term(self, node: Any) -> Term:
        """Translate an expression."""

    @abstractmethod
    def _in_subquery(self, value: Term, query: Any) -> str: ...

    @abstractmethod
    def _aggregate(self, node: Any) -> Term: ...

    def _translated(self, node: Any) -> Term:
        if (read := self._readers.get(node.key)) is None:
            raise Unsupported(words_for(node))
        return read(node)

    def value(self, node: Any) -> Term:
        """Translate an expression, of which a condition is 1 or 0."""
        term = self.term(node)
        if term.type != "bool":
            return term
        if isinstance(node.parent, exp.Predicate | exp.Binary) and not isinstance(node, exp.Paren):
            raise Unsupported("a condition without parentheses within another")
        return Term(f"CAST({term.sql} AS BIGINT)", "int", has_subtype=True)

    def condition(self, node: Any) -> str:
        term = self.term(node)
        if term.is_null:
            return "CAST(NULL AS BOOLEAN)"
        return term.sql if term.type == "bool" else self._rules.truth(term)

    def _literal(self, node: Any) -> Term:
        if node.is_string:
            return Term(f"{text_literal(node.this)}::VARCHAR", "text", constant=node.this)
        return self._rules.number(node.this)

    def _introduced(self, node: Any) -> Term:
        self._rules.check_introducer(node.name.lower())
        if not (isinstance(node.expression, exp.Literal) and node.expression.is_string):
            raise Unsupported(f"{node.name} before something else than a text")
        return self._literal(node.expression)

    def _boolean(self, node: Any) -> Term:
        return replace(self._rules.number(str(int(node.this))), has_subtype=True)

    def _interval(self, node: Any) -> Term:
        require_only(node, "this", "unit")
        count = node.this.name if isinstance(node.this, exp.Literal) else ""
        if not (count.isascii() and count.isdigit()):
            raise Unsupported("an INTERVAL that is no whole number")
        return Term("", "interval", constant=(int(count), node.text("unit").lower()))

    # ---- operators and functions

    def _operator(self, node: Any) -> Term:
        require_only(node, "this", "expression", "typed", "safe")
        operands = [node.args[field] for field in ("this", "expression") if node.args.get(field)]
        for operand in operands:
            is_mixed = isinstance(operand, exp.Binary) and operand.key != node.key
            if is_mixed and node.key in _LOOSELY_BOUND:
                raise Unsupported(f"{words_for(node)} beside another operator, without parentheses")
        return self._rules.operators[node.key](*map(self.value, operands))

    def _function(self, node: Any) -> Term:
        # The prefix has kept sqlglot from rewriting the call.
        name = node.name.lower().removeprefix(FUNCTION_PREFIX)
        if self._rules.is_aggregate(name):
            return self._aggregate(node)
        if name in CHOICES:
            return self._choice(name, node.expressions)
        if name == CAST:
            value, words = node.expressions
            return self._rules.cast(self.value(value), words.name.split())
        if (function := self._rules.functions.get(name)) is None:
            raise Unsupported(words_for(node))
        arguments = [*map(self.value, node.expressions)]
        try:
            signature(function).bind(*arguments)
        except TypeError:
            raise Unsupported(f"{name}() with {len(arguments)} arguments") from None
        return function(*arguments)

    # ---- conditions

    def _compared(self, left: Term, operator: str, right: Term) -> str:
        if left.is_null or right.is_null:
            return f"({left.sql} {operator} {right.sql})"
        is_ordered = operator in ("<", "<=", ">", ">=")
        first, second = self._rules.compared(left, right, is_ordered=is_ordered)
        return f"({first} {operator} {second})"

    def _comparison(self, node: Any) -> Term:
        require_only(node, "this", "expression")
        left = self.value(node.this)
        return Term(
            self._compared(left, _COMPARISONS[node.key], self.value(node.expression)), "bool"
        )

    def _logic(self, node: Any) -> Term:
        sides = self.condition(node.this), self.condition(node.expression)
        return Term(f"({sides[0]} {node.key.upper()} {sides[1]})", "bool")

    def _not(self, node: Any) -> Term:
        return Term(f"(NOT {self.condition(node.this)})", "bool")

    def _is(self, node: Any) -> Term:
        require_only(node, "this", "expression", "negate")
        if isinstance(node.expression, exp.Boolean):
            test = f"{self.condition(node.this)} IS {str(node.expression.this).upper()}"
        elif isinstance(node.expression, exp.Null):
            test = f"{self.value(node.this).sql} IS NULL"
        else:
            raise Unsupported("IS with a value")
        return _negated_if(node, f"({test})")

    def _between(self, node: Any) -> Term:
        require_only(node, "this", "low", "high")
        value, low, high = (self.value(node.args[field]) for field in ("this", "low", "high"))
        self._check_alike(value, [low, high])
        tests = self._compared(value, ">=", low), self._compared(value, "<=", high)
        return Term(f"({' AND '.join(tests)})", "bool")

    def _in(self, node: Any) -> Term:
        require_only(node, "this", "expressions", "query")
        value = self.value(node.this)
        if query := node.args.get("query"):
            return Term(self._in_subquery(value, query), "bool")
        items = [*map(self.value, node.expressions)]
        self._check_alike(value, items)
        tests = [self._compared(value, "=", item) for item in items]
        return Term(f"({' OR '.join(tests) or 'false'})", "bool")

    def _check_alike(self, value: Term, others: list[Term]) -> None:
        """MySQL compares all values of a list in one type, and under one collation."""
        present = [other for other in others if not other.is_null]
        if value.type != "float" and len({other.type == "float" for other in present}) > 1:
            raise Unsupported("a list with floats and other values")
        if value.collation is None and any(other.collation for other in present):
            raise Unsupported("a literal that is compared with a list of columns")

    def _like(self, node: Any) -> Term:
        require_only(node, "this", "expression", "negate")
        test = self._rules.functions["like"](self.value(node.expression), self.value(node.this))
        return _negated_if(node, test.sql)

    # ---- choices

    def _case(self, node: Any) -> Term:
        require_only(node, "this", "ifs", "default")
        whens = node.args["ifs"]
        if node.this is None:
            tests = [self.condition(when.this) for when in whens]
        else:
            value, *others = map(self.value, [node.this, *(when.this for when in whens)])
            self._check_alike(value, others)
            tests = [self._compared(value, "=", other) for other in others]
        results = [self.value(when.args["true"]) for when in whens]
        last = self.value(node.args["default"]) if node.args.get("default") else NULL
        template = "".join(f" WHEN {as_template(test)} THEN {{}}" for test in tests)
        return self._rules.unify_branches([*results, last], f"CASE{template} ELSE {{}} END")

    def _choice(self, name: str, arguments: list[Any]) -> Term:
        if name in ("if", "iif") and len(arguments) == 3:
            test = as_template(self.condition(arguments[0]))
            terms = [*map(self.value, arguments[1:])]
            return self._rules.unify_branches(terms, f"CASE WHEN {test} THEN {{}} ELSE {{}} END")
        terms = [*map(self.value, arguments)]
        if name == "nullif":
            test = as_template(self._compared(terms[0], "=", terms[1]))
            return self._rules.unify_branches(
                terms[:1], f"CASE WHEN {test} THEN NULL ELSE {{}} END"
            )
        if name in ("if", "iif"):
            raise Unsupported(f"{name}() with {len(arguments)} arguments")
        return self._rules.unify_branches(terms, f"coalesce({', '.join(['{}'] * len(terms))})")


def _negated_if(node: Any, condition: str) -> Term:
    return Term(f"(NOT {condition})" if node.args.get("negate") else condition, "bool")
