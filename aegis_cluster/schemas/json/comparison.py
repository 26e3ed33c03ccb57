"""Proves that one JSON Schema accepts all documents that another one accepts.

The idea: the writer is a set of nodes that all hold for a value, its *parts*. Each keyword of the
reader has to follow from them. If one does not, the writer is split into cases, by its
alternatives, types or values, and each case is tried alone.

The rule it protects: a reader is never taken for wider than it is, nor a writer for narrower. What
cannot be proved is a problem. `format` and `default` say nothing about what is valid.

The reader is the schema that has to accept, and the writer the one that documents were written
with. A `Node` is a subschema with normalized keywords. *Kinds* are the JSON types, with 1, 1.0 and
1.5 as three kinds of numbers.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterable, Iterator, Sequence
from fractions import Fraction
from functools import cache
from typing import Any, Final

from aegis_cluster.schemas.comparison import SchemaComparison, at, first_distinct
from aegis_cluster.schemas.json.nodes import (
    ANY,
    KINDS,
    NOTHING,
    NUMBERS,
    Node,
    same_value_subschemas,
)
from aegis_cluster.schemas.json.patterns import are_disjoint, matches

type Parts = tuple[Node, ...]

SIZES: Final = {"string": "Length", "array": "Items", "object": "Properties"}
LEVELS_APART: Final = 4
"""How deep two schemas are searched for a reason why no value fits both."""
_KINDS_OF: Final[dict[type, set[str]]] = {
    type(None): {"null"}, bool: {"boolean"}, str: {"string"}, list: {"array"}, dict: {"object"},
}  # fmt: skip
_OF_KIND: Final = {kind: Node(type=frozenset({kind})) for kind in sorted(KINDS)}


def problems_reading(reader: Node, writer: Node) -> list[str]:
    return _Proof().problems(reader, writer)


class _Proof:
    """One comparison. Nodes are distinguished by their identity, so each is made only once."""

    def __init__(self) -> None:
        self._compared: SchemaComparison[Any] = SchemaComparison(
            self._compare, lambda side: side if isinstance(side, Node) else frozenset(side)
        )
        self._sameness: dict[tuple[Node, Node], bool] = {}
        self._kinds = cache(self._possible_kinds)
        self._closing = cache(_closing)
        self._branches = cache(_branches)
        self._each_value = cache(_each_value)
        self._having = cache(lambda name: Node(type=frozenset({"object"}), required={name}))

    def problems(self, reader: Node, writer: Node) -> list[str]:
        return self._compared.problems(reader, self._parts([writer]))

    def _inner(self, reader: Node, writer: Iterable[Node], path: str = "") -> list[str]:
        return self._compared.inner(reader, self._parts(writer), path) if reader else []

    def _parts(self, nodes: Iterable[Node]) -> Parts:
        """Return these nodes, and all that hold because they do."""
        parts = _reached(nodes, lambda part: part.get("allOf", ()))
        closed = (
            part for part in parts if "unevaluatedProperties" in part or "unevaluatedItems" in part
        )
        return tuple(dict.fromkeys([*parts, *(self._closing(part, True) for part in closed)]))

    def _compare(self, _: object, reader: Node, writer: Parts, path: str) -> list[str]:
        kinds = self._kinds(writer, 0)
        if not kinds or any(self._same(reader, part) for part in writer):
            return []
        problems = first_distinct(self._keywords(reader, writer, kinds, path))
        cases = self._cases(reader, writer, kinds) if problems else None
        if cases is None:
            return problems
        of_cases = (self._inner(reader, (*writer, case), path) for case in cases)
        return next(filter(None, of_cases), [])

    def _cases(self, reader: Node, writer: Parts, kinds: frozenset[str]) -> Sequence[Node] | None:
        """Nodes of which one holds for each value, and none is a part yet; None: there are none."""
        if (alternatives := self._open_alternatives(writer)) is not None:
            return alternatives
        if listed := [part for part in writer if "enum" in part]:
            values = self._each_value(min(listed, key=lambda part: len(part["enum"])))
            if not any("exactly" in part for part in writer):
                return values
        if len(kinds) > 1 and reader.keys() & {"anyOf", "oneOf", "not", "if"}:
            return [_OF_KIND[kind] for kind in sorted(kinds)]
        return None

    def _open_alternatives(self, parts: Parts) -> Sequence[Node] | None:
        chosen = set(parts)
        for part in parts:
            branches = self._branches(part)[:2] if "if" in part else None
            for alternatives in (part.get("anyOf"), part.get("oneOf"), branches):
                if alternatives is not None and chosen.isdisjoint(alternatives):
                    return list(alternatives)
        return None

    # ---- the reader's keywords

    def _keywords(
        self, reader: Node, writer: Parts, kinds: frozenset[str], path: str
    ) -> Iterator[str]:
        if reader is NOTHING:
            yield f"{at(path)}the reader accepts nothing here."
            return
        if missing := kinds - reader.get("type", KINDS):
            names = sorted({kind.removeprefix("whole ") for kind in missing})
            yield f"{at(path)}the reader does not accept the type {', '.join(names)}."
            return
        if not {*reader.get("opaque", ())} <= set().union(*_all(writer, "opaque")):
            yield f"{at(path)}the reader has something that cannot be compared, and has changed."
        yield from _scalars(reader, writer, kinds, path)
        if "object" in kinds:
            yield from self._objects(reader, writer, path)
        if "array" in kinds:
            yield from self._arrays(reader, writer, path)
        for part in reader.get("allOf", ()):
            yield from self._inner(part, writer, path)
        if "unevaluatedProperties" in reader or "unevaluatedItems" in reader:
            yield from self._inner(self._closing(reader, False), writer, path)
        yield from self._alternatives(reader, writer, path)
        yield from self._conditions(reader, writer, path)

    def _alternatives(self, reader: Node, writer: Parts, path: str) -> Iterator[str]:
        for key in ("anyOf", "oneOf"):
            if key not in reader or any(
                self._same(reader[key], written) for written in _all(writer, key)
            ):
                continue
            others = list(reader[key])
            taken = next((way for way in others if not self._inner(way, writer, path)), None)
            if taken is None:
                yield f"{at(path)}the reader accepts this in none of its alternatives."
            elif key == "oneOf":
                others.remove(taken)
                if not all(self._excludes(writer, alternative) for alternative in others):
                    yield f"{at(path)}a value may fit several alternatives of 'oneOf'."

    def _conditions(self, reader: Node, writer: Parts, path: str) -> Iterator[str]:
        if "not" in reader and not self._excludes(writer, reader["not"]):
            yield f"{at(path)}'not' was added, or may reject more."
        if "if" not in reader:
            return
        condition = reader["if"]
        negation = self._branches(reader)[2]
        alike = [part for part in writer if "if" in part and self._same(condition, part["if"])]
        if "then" in reader and not self._excludes(writer, condition):
            known = [self._branches(part)[0] for part in alike]
            yield from self._inner(reader["then"], (*writer, condition, *known), path)
        if "else" in reader and self._inner(condition, writer):
            known = [self._branches(part)[1] for part in alike]
            yield from self._inner(reader["else"], (*writer, negation, *known), path)

    def _objects(self, reader: Node, writer: Parts, path: str) -> Iterator[str]:
        for name in sorted({*reader.get("required", ())} - _required(writer)):
            yield f"{at(f'{path}/{name}')}the property is now required."
        if reader.keys() & {"properties", "patternProperties", "additionalProperties"}:
            yield from self._properties(reader, writer, path)
        if "propertyNames" in reader:
            names = _OF_KIND["string"], *_all(writer, "propertyNames")
            yield from self._inner(reader["propertyNames"], names, f"{path}/propertyNames")
        dependent: dict[str, list[Node]] = {}
        for name, demanded in (pair for pairs in _all(writer, "dependent") for pair in pairs):
            dependent.setdefault(name, []).append(demanded)
        for name, needed in reader.get("dependent", ()):
            if self._kinds(self._parts(_written(writer, name)), 0):
                having = *writer, self._having(name), *dependent.get(name, ())
                yield from self._inner(needed, having, path)

    def _properties(self, reader: Node, writer: Parts, path: str) -> Iterator[str]:
        reader_properties = reader.get("properties", {})
        patterns = reader.get("patternProperties", {})
        rest = reader.get("additionalProperties", ANY)
        theirs = dict.fromkeys(name for named in _all(writer, "properties") for name in named)
        changed = {
            pattern: expected
            for pattern, expected in patterns.items()
            if self._inner(
                expected, [x.get(pattern, ANY) for x in _all(writer, "patternProperties")]
            )
        }
        for name in theirs | reader_properties:
            expected = [
                schema for pattern, schema in changed.items() if matches(pattern, name) is not False
            ]
            if name in reader_properties or not any(matches(pattern, name) for pattern in patterns):
                expected.append(reader_properties.get(name, rest))
            written = _written(writer, name)
            here = f"{path}/{name}"
            problems = [why for schema in expected for why in self._inner(schema, written, here)]
            if problems and name not in theirs:
                yield f"{at(here)}the property was added, but the writer allowed other values."
            elif problems and NOTHING in expected:
                yield f"{at(here)}the reader does not accept this property any more."
            else:
                yield from problems
        for pattern, expected in changed.items():
            yield from self._unnamed(expected, writer, f"{path}/{pattern}", pattern, {})
        yield from self._unnamed(rest, writer, f"{path}/additionalProperties", None, patterns)

    def _unnamed(
        self,
        expected: Node,
        writer: Parts,
        path: str,
        pattern: str | None,
        others: dict[str, Node],
    ) -> list[str]:
        """The problems with properties that nobody names: those that match a pattern, or else none
        of the others. It is enough if one part limits them all."""
        problems: list[str] = []
        for part in writer:
            patterns = part.get("patternProperties", {})
            possible = [
                schema
                for key, schema in patterns.items()
                if key not in others and not (pattern and are_disjoint(key, pattern))
            ]
            if pattern not in patterns:
                possible.append(part.get("additionalProperties", ANY))
            problems = [why for schema in possible for why in self._inner(expected, [schema], path)]
            if not problems:
                break
        return problems

    def _arrays(self, reader: Node, writer: Parts, path: str) -> Iterator[str]:
        most = min(_all(writer, "maxItems"), default=math.inf)
        count = max(len(part.get("prefixItems", ())) for part in (reader, *writer))
        for index in range(count + 1):
            written = [_item(part, index) for part in writer]
            if index >= most or NOTHING in written:
                break
            here = f"{path}/{'items' if index == count else index}"
            yield from self._inner(_item(reader, index), written, here)
        if reader.get("uniqueItems") and most > 1 and not any(_all(writer, "uniqueItems")):
            yield f"{at(path)}'uniqueItems' was added."
        if "contains" not in reader:
            return
        wanted = reader["contains"]
        counting = [part for part in writer if "contains" in part]
        least = [
            x.get("minContains", 1) for x in counting if not self._inner(wanted, [x["contains"]])
        ]
        limits = [x.get("maxContains", most) for x in counting if self._same(wanted, x["contains"])]
        if max([0, *least]) < reader.get("minContains", 1):
            yield f"{at(path)}'contains' was added, or asks for more."
        if min([most, *limits]) > reader.get("maxContains", math.inf):
            yield f"{at(path)}'maxContains' was added, or allows less."

    # ---- values that cannot exist

    def _excludes(self, writer: Parts, node: Node) -> bool:
        """Whether no value of the writer fits this node."""
        if not self._kinds(self._parts((*writer, node)), LEVELS_APART):
            return True
        refused = _all(writer, "not")
        for alternatives in _all(writer, "oneOf"):
            chosen = next((at for at, way in enumerate(alternatives) if way in writer), None)
            if chosen is not None:
                refused += alternatives[:chosen] + alternatives[chosen + 1 :]
        return any(not self._inner(schema, [node]) for schema in refused)

    def _possible_kinds(self, parts: Parts, levels: int) -> frozenset[str]:
        """At least the kinds of the values that fit all parts."""
        kinds = set(KINDS).intersection(*_all(parts, "type"))
        if (values := _values(parts)) is not None:
            kinds &= {kind for value in values.values() for kind in _kinds_of(value)}
        for refused in _all(parts, "not"):
            if refused.keys() <= {"type"}:
                kinds -= refused.get("type", KINDS)
            elif any(self._same(refused, part) for part in parts):
                return frozenset()
        high, low = (min(_all(parts, end), default=None) for end in ("maximum", "minimum"))
        if high and low and (high[0], high[1] + low[1]) < (-low[0], 0):
            kinds -= NUMBERS
        kinds -= {kind for kind in kinds & SIZES.keys() if operator.gt(*_sizes(parts, kind))}
        if levels and "object" in kinds:
            needed = (self._parts(_written(parts, name)) for name in sorted(_required(parts)))
            if not all(self._kinds(schema, levels - 1) for schema in needed):
                kinds.remove("object")
        if levels and kinds and (cases := self._open_alternatives(parts)) is not None:
            each = (self._kinds(self._parts((*parts, case)), levels - 1) for case in cases)
            kinds &= {kind for case_kinds in each for kind in case_kinds}
        return frozenset(kinds)

    # ---- what has not changed

    def _same(self, first: Any, other: Any) -> bool:
        """Whether two nodes, or lists of nodes, are equal in all that they lead to."""
        above: dict[tuple[Node, Node], Any] = {}
        ahead: list[tuple[Any, Any, Any]] = [(first, other, None)]
        while ahead:
            left, right, pair = ahead.pop()
            if left is right:
                continue
            is_same = type(left) is type(right)
            if is_same and isinstance(left, Node):
                known = self._sameness.get((left, right))
                if known or (left, right) in above:
                    continue
                above[left, right] = pair
                pair = (left, right)
                is_same = known is None
            if is_same and isinstance(left, dict):
                is_same = left.keys() == right.keys()
                ahead += [(left[key], right[key], pair) for key in (left if is_same else ())]
            elif is_same and isinstance(left, list | tuple):
                is_same = len(left) == len(right)
                ahead += [(*both, pair) for both in zip(left, right, strict=False)]
            if not (is_same and (isinstance(left, dict | list | tuple) or left == right)):
                while pair is not None:
                    self._sameness[pair], pair = False, above[pair]
                return False
        self._sameness.update(dict.fromkeys(above, True))
        return True


def _scalars(reader: Node, writer: Parts, kinds: frozenset[str], path: str) -> Iterator[str]:
    """The problems with keywords that have no subschemas."""
    values = _values(writer) if "enum" in reader or "pattern" in reader else None
    if values is None and kinds <= {"null", "boolean"}:
        plain = {"null": None, "true": True, "false": False}
        values = {text: value for text, value in plain.items() if _kinds_of(value) & kinds}
    if "enum" in reader:
        lost = [text for text in values or () if text not in reader["enum"]]
        if lost or values is None:
            yield f"{at(path)}the reader's list of values lacks {', '.join(lost) or 'others'}."
    if "string" in kinds and reader.get("pattern") not in (None, *_all(writer, "pattern")):
        texts = [value for value in (values or {}).values() if isinstance(value, str)]
        if not texts or not all(matches(reader["pattern"], text) for text in texts):
            yield f"{at(path)}'pattern' was added or changed."
    for kind in sorted(kinds & SIZES.keys()):
        (least, most) = _sizes(writer, kind)
        size = SIZES[kind]
        if most > reader.get(f"max{size}", most):
            yield f"{at(path)}'max{size}' was added or made smaller."
        if least < reader.get(f"min{size}", least):
            yield f"{at(path)}'min{size}' was added or made larger."
    if not kinds & NUMBERS:
        return
    for end in ("maximum", "minimum"):
        if end in reader and not any(bound <= reader[end] for bound in _all(writer, end)):
            yield f"{at(path)}the {end} was added or made stricter."
    steps = _all(writer, "multipleOf") + [1] * ("number" not in kinds)
    if "multipleOf" in reader and all(step % reader["multipleOf"] for step in steps):
        yield f"{at(path)}'multipleOf' was added or changed."


# ---- what the parts of a writer say


def _all(parts: Parts, key: str) -> list[Any]:
    return [part[key] for part in parts if key in part]


def _required(parts: Parts) -> set[str]:
    return set().union(*_all(parts, "required"))


def _values(parts: Parts) -> dict[str, Any] | None:
    """The only values that fit; None if they are not listed."""
    lists = sorted(_all(parts, "enum"), key=len)
    if not lists:
        return None
    return {text: value for text, value in lists[0].items() if all(text in each for each in lists)}


def _kinds_of(value: Any) -> set[str]:
    return _KINDS_OF.get(type(value)) or ({"number"} if value % 1 else {"integer", "whole number"})


def _sizes(parts: Parts, kind: str) -> tuple[float, float]:
    least = len(_required(parts)) if kind == "object" else 0
    size = SIZES[kind]
    return max([least, *_all(parts, f"min{size}")]), min([math.inf, *_all(parts, f"max{size}")])


def _written(parts: Parts, name: str) -> list[Node]:
    """Nodes that certainly hold for a property."""
    nodes = [ANY]
    for part in parts:
        patterns = part.get("patternProperties", {})
        results = {pattern: matches(pattern, name) for pattern in patterns}
        nodes += [patterns[pattern] for pattern, result in results.items() if result]
        if name in part.get("properties", ()):
            nodes.append(part["properties"][name])
        elif all(result is False for result in results.values()):
            nodes.append(part.get("additionalProperties", ANY))
    return nodes


def _item(node: Node, index: int) -> Node:
    first = node.get("prefixItems", ())
    item: Node = first[index] if index < len(first) else node.get("items", ANY)
    return item


# ---- nodes that are made from others


def _reached(nodes: Iterable[Node], further: Callable[[Node], Iterable[Node]]) -> list[Node]:
    reached = list(dict.fromkeys(nodes))
    seen = set(reached)
    for node in reached:
        new = [child for child in dict.fromkeys(further(node)) if child not in seen]
        seen.update(new)
        reached += new
    return reached


def _closing(node: Node, is_writer: bool) -> Node:
    """The `unevaluated…` keywords of a node as plain ones. A reader is taken to evaluate what it
    always does, and a writer all that it may."""
    parts = _reached(
        [node], same_value_subschemas if is_writer else lambda part: part.get("allOf", ())
    )

    def is_left(key: str, *taking_all: str) -> bool:
        keys = (*taking_all, "opaque") if is_writer else taking_all[:1]
        is_inherited = any(key in part for part in parts[1:])
        is_taken = is_inherited or any(part.keys() & keys for part in parts)
        return key in node and not is_taken

    closing = Node()
    if is_left("unevaluatedProperties", "additionalProperties"):
        for key in ("properties", "patternProperties"):
            closing[key] = {name: ANY for part in parts for name in part.get(key, ())}
        closing["additionalProperties"] = node["unevaluatedProperties"]
    if is_left("unevaluatedItems", "items", "contains"):
        closing["prefixItems"] = [ANY] * max(len(part.get("prefixItems", ())) for part in parts)
        closing["items"] = node["unevaluatedItems"]
    return closing


def _branches(node: Node) -> tuple[Node, Node, Node]:
    """Return the node that holds if a node's condition does, the node that holds otherwise, and the
    condition's negation."""
    negation = Node({"not": node["if"]})
    holds = Node(allOf=[node["if"], node.get("then", ANY)])
    return holds, Node(allOf=[negation, node.get("else", ANY)]), negation


def _each_value(node: Node) -> list[Node]:
    """A node for each listed value, with the keywords that it fits."""
    nodes = [Node(exactly=True, enum={text: value}) for text, value in node["enum"].items()]
    for case, value in zip(nodes, node["enum"].values(), strict=True):
        if type(value) in (int, float):
            case.update(maximum=(value, 0), minimum=(-value, 0), multipleOf=Fraction(str(value)))
        elif isinstance(value, str):
            case.update(minLength=len(value), maxLength=len(value))
    return nodes
