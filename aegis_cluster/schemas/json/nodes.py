"""Turns a JSON Schema of any draft into a graph of nodes whose keywords have one meaning.

The library `referencing` follows `$ref`. It only knows the given documents and the meta-schemas, so
no file is read and no address is fetched.

The rule it protects: what is not understood becomes the keyword `opaque`, which only equals itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from fractions import Fraction
from functools import cached_property
from graphlib import CycleError, TopologicalSorter
from hashlib import sha256
from typing import Any, Final
from urllib.parse import urldefrag, urljoin

import jsonschema
from referencing import Registry
from referencing.exceptions import Unresolvable
from referencing.jsonschema import specification_with

from aegis_cluster.basics.text.json_text import write_json

VALIDATORS: Final[dict[int, Any]] = {
    3: jsonschema.Draft3Validator,
    4: jsonschema.Draft4Validator,
    6: jsonschema.Draft6Validator,
    7: jsonschema.Draft7Validator,
    2019: jsonschema.Draft201909Validator,
    2020: jsonschema.Draft202012Validator,
}
_ADDRESSES: Final = {draft: kind.META_SCHEMA["$schema"] for draft, kind in VALIDATORS.items()}
_DRAFTS: Final = {url.rstrip("#").partition("//")[2]: draft for draft, url in _ADDRESSES.items()}
_SPECIFICATIONS: Final = {
    draft: specification_with(address) for draft, address in _ADDRESSES.items()
}
_SINCE: Final = {
    **dict.fromkeys(("const", "contains", "propertyNames"), 6),
    **dict.fromkeys(("if", "then", "else"), 7),
    **dict.fromkeys(("dependentRequired", "dependentSchemas", "minContains", "maxContains"), 2019),
    **dict.fromkeys(("unevaluatedProperties", "unevaluatedItems", "$recursiveRef", "$defs"), 2019),
    **dict.fromkeys(("prefixItems", "$dynamicRef"), 2020),
}
"""The first draft with each keyword. Earlier ones ignore it."""
_SUBSCHEMAS: Final = frozenset(
    {"additionalProperties", "propertyNames", "contains", "not", "if", "then", "else",
     "unevaluatedProperties", "unevaluatedItems"}
)  # fmt: skip
_SIZES: Final = frozenset(
    end + size for end in ("min", "max") for size in ("Length", "Items", "Properties", "Contains")
)
_MALFORMED: Final = (AttributeError, LookupError, TypeError, ValueError, Unresolvable)
"""The errors that `referencing` raises for documents that are no valid schemas."""

NUMBERS: Final = frozenset({"integer", "whole number", "number"})
"""The kinds of numbers: 1, 1.0 and 1.5. In draft 4, 1.0 is no integer."""
KINDS: Final = NUMBERS | {"null", "boolean", "object", "array", "string"}


class Node(dict[str, Any]):
    """A schema. Two are only equal if they are the same object, because one may contain itself.

    Its keywords are those of draft 2020-12, with nodes for subschemas, but: `type` is a set of
    `KINDS`; `enum` has each value by its `text_of`; `maximum` and `minimum` are upper bounds of the
    number and of its negative, with -1 if they are exclusive; `dependent` lists names with nodes;
    and `$ref` is a part of `allOf`.
    """

    __slots__ = ()
    __hash__ = object.__hash__  # type: ignore[assignment]
    __eq__ = object.__eq__
    __ne__ = object.__ne__


ANY: Final = Node()
NOTHING: Final = Node(type=frozenset())


def draft_of(raw: Any) -> int | None:
    address = raw.get("$schema") if isinstance(raw, dict) else None
    return _DRAFTS.get(address.rstrip("#").partition("//")[2]) if isinstance(address, str) else None


def text_of(value: Any) -> str:
    """A text that is equal for equal values: 1 is 1.0, and is not true."""

    def plain(part: Any) -> Any:
        if isinstance(part, dict):
            return {key: plain(each) for key, each in part.items()}
        if isinstance(part, list):
            return list(map(plain, part))
        return int(part) if isinstance(part, float) and part.is_integer() else part

    return write_json(plain(value), is_sorted=True)


def same_value_subschemas(node: Node) -> Iterator[Node]:
    """The subschemas that apply to the same value as the node, if they apply."""
    for key in ("allOf", "anyOf", "oneOf"):
        yield from node.get(key, ())
    yield from (node[key] for key in ("not", "if", "then", "else") if key in node)
    yield from (dependent for _, dependent in node.get("dependent", ()))


def registry_of(document: Any, others: Mapping[str, Any], draft: int) -> Registry[Any]:
    """Return these documents, under all addresses by which they may be named."""
    registry: Registry[Any] = Registry()
    for name, schema in [*others.items(), ("", document)]:
        resource = _SPECIFICATIONS[draft_of(schema) or draft].create_resource(schema)
        for address in (_address(schema) or name, name, _joined(_address(document), name)):
            registry = registry.with_resource(address, resource)
    with suppress(*_MALFORMED):  # pointers lead into such a document all the same
        return registry.crawl()
    return registry


class Linker:
    """Links one document, as a reader of this draft sees it.

    others: by address.
    """

    def __init__(self, document: Any, others: Mapping[str, Any], draft: int) -> None:
        self.faults: list[str] = []
        self._documents = [document, others]
        self._nodes: dict[tuple[int, int], Node] = {}
        self._ahead: list[tuple[Node, dict[str, Any], int, Any]] = []
        self._registry = registry_of(document, others, draft)
        self.root = self._node(document, draft, self._registry.resolver(_address(document)))
        while self._ahead:
            self._fill(*self._ahead.pop())
        try:
            graph = {node: list(same_value_subschemas(node)) for node in self._nodes.values()}
            TopologicalSorter(graph).prepare()
        except CycleError:
            self.faults.append("A reference leads back to itself.")
            self.root = Node(opaque=[self._whole])

    @cached_property
    def _text(self) -> str:
        return write_json(self._documents, is_sorted=True)

    @cached_property
    def _whole(self) -> str:
        """Stands for something whose meaning may depend on any part of the documents."""
        return sha256(self._text.encode()).hexdigest()

    @cached_property
    def _has_dynamic_choice(self) -> bool:
        return sum(map(self._text.count, ('"$dynamicAnchor"', '"$recursiveAnchor"'))) > 1

    def _node(self, raw: Any, draft: int, resolver: Any) -> Node:
        if isinstance(raw, bool):
            return ANY if raw else NOTHING
        draft = draft_of(_of(dict, raw)) or draft
        if (id(raw), draft) not in self._nodes:
            self._nodes[id(raw), draft] = Node()
            self._ahead.append((self._nodes[id(raw), draft], raw, draft, resolver))
        return self._nodes[id(raw), draft]

    def _fill(self, node: Node, raw: dict[str, Any], draft: int, resolver: Any) -> None:
        if draft < 4:
            node["opaque"] = [self._whole, text_of(raw)]
            return

        def child(subschema: Any) -> Node:
            inner = resolver
            if isinstance(subschema, dict):
                inner = resolver.in_subresource(_SPECIFICATIONS[draft].create_resource(subschema))
            return self._node(subschema, draft, inner)

        for key in ["$ref"] if draft < 2019 and "$ref" in raw else raw:
            try:
                if key in ("$ref", "$dynamicRef", "$recursiveRef") and draft >= _SINCE.get(key, 0):
                    self._follow(node, key, _of(str, raw[key]), draft, resolver)
                elif draft >= _SINCE.get(key, 0):
                    _take(node, key, raw, draft, child)
            except _MALFORMED:
                what = "leads to no schema" if key.lower().endswith("ref") else "is not valid"
                self.faults.append(f"{key!r}: {write_json(raw[key])[:200]} {what}.")
                node.setdefault("opaque", []).append(f"{key} {text_of(raw[key])}")

    def _follow(self, node: Node, key: str, reference: str, draft: int, resolver: Any) -> None:
        if key != "$ref" and self._has_dynamic_choice:
            node.setdefault("opaque", []).append(f"{self._whole} {reference}")
            return
        try:
            target = resolver.lookup(reference)
        except _MALFORMED:
            if draft_of({"$schema": urldefrag(reference).url}):  # a meta-schema never changes
                node.setdefault("opaque", []).append(reference.rstrip("#"))
                return
            if reference.startswith("#"):
                raise
            target = self._registry.resolver().lookup(reference)  # by the name of a reference
        node.setdefault("allOf", []).append(self._node(target.contents, draft, target.resolver))


def _take(
    node: Node, key: str, raw: dict[str, Any], draft: int, child: Callable[[Any], Node]
) -> None:
    """Add one keyword to a node. Raises one of `_MALFORMED`."""
    value = raw[key]
    match key:
        case "type":
            names = [value] if isinstance(value, str) else _of(list, value)
            node[key] = frozenset(kind for name in names for kind in _kinds(name, draft))
        case "enum":
            node[key] = {text_of(item): item for item in _of(list, value)}
        case "const":
            node.setdefault("allOf", []).append(Node(enum={text_of(value): value}))
        case "exclusiveMaximum" | "exclusiveMinimum" if isinstance(value, bool):
            pass  # as in draft 4: it belongs to `maximum` or `minimum`
        case "maximum" | "minimum" | "exclusiveMaximum" | "exclusiveMinimum":
            end = key[-7:].lower()
            is_exclusive = key != end or raw.get(f"exclusive{end.capitalize()}") is True
            bound = _number(value) * (1 if end == "maximum" else -1), -is_exclusive
            node[end] = min(bound, node.get(end, bound))
        case "multipleOf":
            node[key] = Fraction(str(_number(value)))
            if node[key] <= 0:
                raise ValueError(node.pop(key))
        case "pattern":
            node[key] = _of(str, value)
        case "uniqueItems":
            node[key] = _of(bool, value)
        case "required":
            node[key] = _names(value)
        case "properties" | "patternProperties":
            node[key] = {name: child(member) for name, member in _of(dict, value).items()}
        case "definitions" | "$defs":
            for member in _of(dict, value).values():
                child(member)  # only for its faults
        case "dependencies" if draft >= 2019:
            pass
        case "dependencies" | "dependentRequired" | "dependentSchemas":
            for name, need in sorted(_of(dict, value).items()):
                needed = Node(required=_names(need)) if isinstance(need, list) else child(need)
                node.setdefault("dependent", []).append((name, needed))
        case "allOf" | "anyOf" | "oneOf" | "prefixItems":
            node[key] = [*node.get(key, ()), *map(child, _of(list, value))]
        case "items" if isinstance(value, list):
            node["prefixItems"] = list(map(child, value))
            if "additionalItems" in raw:
                node["items"] = child(raw["additionalItems"])
        case _ if key in _SUBSCHEMAS or key == "items":
            node[key] = child(value)
        case _ if key in _SIZES:
            node[key] = _number(value)


def _kinds(name: str, draft: int) -> frozenset[str]:
    if name not in KINDS or name == "whole number":
        raise ValueError(name)
    integers = {"integer"} if draft == 4 else {"integer", "whole number"}
    return frozenset({"number": NUMBERS, "integer": integers}.get(name, {name}))


def _of(kind: type, value: Any) -> Any:
    if not isinstance(value, kind):
        raise TypeError(kind)
    return value


def _number(value: Any) -> Any:
    return value if type(value) is int else _of(float, value)


def _names(value: Any) -> frozenset[str]:
    return frozenset(_of(str, name) for name in _of(list, value))


def _address(document: Any) -> str:
    address = document.get("$id", document.get("id")) if isinstance(document, dict) else None
    return _joined("", address) if isinstance(address, str) else ""


def _joined(base: str, address: str) -> str:
    try:
        return urldefrag(urljoin(base, address)).url
    except ValueError:
        return address
