"""Avro schemas: parsing, and whether one can read what another has written.

Both follow the Avro specification 1.12, "Schema Declaration" and "Schema Resolution". Named types
are kept as one object each, so a type may contain itself.

Two rules are stricter than Avro's own checker, because readers are: a logical type does not change,
and a reader takes one branch of its union without looking whether that can read the data.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from aegis_cluster.basics.text.json_text import read_json, write_json
from aegis_cluster.schemas.comparison import SchemaComparison, at
from aegis_cluster.schemas.model import InvalidSchema

PRIMITIVES: Final = frozenset(
    {"null", "boolean", "int", "long", "float", "double", "bytes", "string"}
)
NAMED: Final = frozenset({"record", "error", "enum", "fixed"})
PROMOTIONS: Final = {
    "int": {"long", "float", "double"},
    "long": {"float", "double"},
    "float": {"double"},
    "string": {"bytes"},
    "bytes": {"string"},
}
"""For each written type, the other types that can read it."""
ATTRIBUTES: Final = (
    "type", "name", "namespace", "doc", "fields", "symbols", "items", "values", "size", "default",
    "order", "aliases",
)  # fmt: skip
"""The attributes that Avro defines, in the order of the canonical text."""
LOGICAL_TYPES: Final = re.compile(
    r"(big-)?decimal|uuid|date|duration|(time|(local-)?timestamp)-(milli|micro|nano)s"
)
"""Readers ignore all others."""
_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(slots=True, eq=False)
class Field:
    name: str
    type: Type
    aliases: frozenset[str]
    has_default: bool
    default: Any = None


@dataclass(slots=True, eq=False)
class Type:
    """A type.

    parts: the items of an array, the values of a map, or the branches of a union.
    logical: its logical type, with the scale and precision of a decimal.
    """

    kind: str
    name: str = ""
    aliases: frozenset[str] = frozenset()
    parts: list[Type] = field(default_factory=list)
    fields: list[Field] = field(default_factory=list)
    symbols: tuple[str, ...] = ()
    has_default: bool = False
    size: int = 0
    logical: str = ""

    @property
    def local_name(self) -> str:
        return self.name.rpartition(".")[2]

    @property
    def is_nullable(self) -> bool:
        return _fits(None, self)

    def of_default(self, value: Any) -> Type:
        """The branch of this union that a default has."""
        return next(part for part in self.parts if _fits(value, part))

    def __str__(self) -> str:
        return f"{self.kind} {self.name}" if self.name else self.kind


class AvroSchema:
    """A parsed schema.

    references: the texts of the schemas whose types this one uses, those that others need first.

    Raises `InvalidSchema`.
    """

    def __init__(self, text: str, references: Mapping[str, str]) -> None:
        parser = _Parser()
        for each in references.values():
            parser.type_of(_json_or_name(each), "")
        parser.faults.clear()
        value = _json_or_name(text)
        self.type = parser.type_of(value, "")
        self._faults = parser.faults
        self._references = references
        self._value = _ordered(value)
        self.text = write_json(self._value)

    def faults(self) -> list[str]:
        return self._faults

    def normal(self) -> str:
        """The text without differences that have no meaning for Avro."""
        return write_json(self._value, is_sorted=True)

    def problems_reading(self, written: AvroSchema) -> list[str]:
        """The reasons why this schema cannot read data of another one; none if it can."""
        if (self._value, self._references) == (written._value, written._references):
            return []  # readers resolve nothing then
        return SchemaComparison(_compare).problems(self.type, written.type)


def _json_or_name(text: str) -> Any:
    """Parse a schema's text. The name of a type may stand there without quotes."""
    if re.fullmatch(r"[A-Za-z_][\w.]*", text.strip()):
        return text.strip()
    try:
        return read_json(text)
    except ValueError as error:
        raise InvalidSchema(f"The schema is not JSON: {error}") from None


def _ordered(schema: Any) -> Any:
    """The schema with its attributes in one order, and `{"type": "int"}` as `"int"`."""
    if isinstance(schema, list):
        return [_ordered(branch) for branch in schema]
    if not isinstance(schema, dict):
        return schema
    if schema.keys() == {"type"}:
        return _ordered(schema["type"])
    ordered = {}
    for key in (*ATTRIBUTES, *schema):
        if key in schema and key not in ordered:
            value = schema[key]
            if key in ("type", "items", "values"):
                value = _ordered(value)
            elif key == "fields" and isinstance(value, list):
                value = [_ordered_field(each) for each in value]
            ordered[key] = value
    return ordered


def _ordered_field(each: Any) -> Any:
    if not isinstance(each, dict) or not each.keys() >= {"name", "type"}:
        return each  # any other type than a record may have an attribute "fields" of its own
    first = {"name": each["name"], "type": _ordered(each["type"])}
    rest = [key for key in (*ATTRIBUTES, *each) if key in each]
    return first | {key: each[key] for key in rest if key not in first}


class _Parser:
    def __init__(self) -> None:
        self._names: dict[str, Type] = {}
        self.faults: list[str] = []
        """The mistakes that do not keep data from being read."""

    def type_of(self, schema: Any, namespace: str) -> Type:
        """The type that a JSON value declares. Raises `InvalidSchema`."""
        if isinstance(schema, str):
            return self._known(schema, namespace)
        if isinstance(schema, list):
            return self._union(schema, namespace)
        if not isinstance(schema, dict) or "type" not in schema:
            raise InvalidSchema(f"{_short(schema)} is not an Avro type.")
        kind = schema["type"]
        if not isinstance(kind, str):
            return self.type_of(kind, namespace)
        if kind in NAMED:
            return self._named(kind, schema, namespace)
        if kind == "array":
            return Type(kind, parts=[self.type_of(_needed(schema, "items"), namespace)])
        if kind == "map":
            return Type(kind, parts=[self.type_of(_needed(schema, "values"), namespace)])
        if kind in PRIMITIVES:
            return Type(kind, logical=_logical(schema))
        return self._known(kind, namespace)

    def _known(self, name: str, namespace: str) -> Type:
        if name in PRIMITIVES:
            return Type(name)
        known = self._names.get(_full_name(name, namespace)) or self._names.get(name)
        if known is None:
            raise InvalidSchema(f"The type {name!r} is not defined.")
        return known

    def _union(self, branches: list[Any], namespace: str) -> Type:
        parts = [self.type_of(branch, namespace) for branch in branches]
        kinds = [part.name or part.kind for part in parts]
        if "union" in kinds or len(set(kinds)) < len(kinds):
            raise InvalidSchema(f"The union {_short(branches)} has a type twice, or a union in it.")
        return Type("union", parts=parts)

    def _named(self, kind: str, schema: dict[str, Any], namespace: str) -> Type:
        given = namespace if schema.get("namespace") is None else schema["namespace"]
        if not isinstance(given, str):
            raise InvalidSchema(f"The namespace {_short(given)} is not a string.")
        name = _full_name(self._name(schema, dots=True), given)
        space = name.rpartition(".")[0]
        if name in self._names or name in PRIMITIVES:
            raise InvalidSchema(f"The type {name!r} is defined twice.")
        aliases = frozenset(_full_name(alias, space) for alias in self._aliases(schema))
        named = Type("record" if kind == "error" else kind, name, aliases)
        self._names[name] = named
        if kind == "fixed":
            named.size = _needed(schema, "size")
            named.logical = _logical(schema)
            if type(named.size) is not int or named.size < 0:
                raise InvalidSchema(f"The size of {name!r} is {_short(named.size)}.")
        elif kind == "enum":
            self._symbols(named, schema)
        else:
            self._fields(named, schema, space)
        return named

    def _symbols(self, named: Type, schema: dict[str, Any]) -> None:
        _needed(schema, "symbols")
        symbols = _texts(schema, "symbols")
        named.symbols = tuple(symbols)
        named.has_default = schema.get("default") in symbols
        if len(set(symbols)) < len(symbols) or not all(map(_NAME.fullmatch, symbols)):
            self.faults.append(f"A symbol of {named.name!r} is no name, or is there twice.")
        if "default" in schema and not named.has_default:
            self.faults.append(f"The default of {named.name!r} is not one of its symbols.")

    def _fields(self, named: Type, schema: dict[str, Any], namespace: str) -> None:
        listed = _needed(schema, "fields")
        if not isinstance(listed, list) or not all(isinstance(each, dict) for each in listed):
            raise InvalidSchema(f"The fields of {named.name!r} are not a list of objects.")
        names = set()
        for each in listed:
            name = self._name(each)
            if name in names:
                raise InvalidSchema(f"{named.name!r} has two fields {name!r}.")
            names.add(name)
            kind = self.type_of(_needed(each, "type"), namespace)
            has_default = "default" in each and _fits(each["default"], kind)
            if "default" in each and not has_default:
                self.faults.append(
                    f"The default {_short(each['default'])} of the field {name!r} in"
                    f" {named.name!r} is not of type {kind}."
                )
            aliases = self._aliases(each)
            default = each["default"] if has_default else None
            named.fields.append(Field(name, kind, frozenset(aliases), has_default, default))

    def _name(self, schema: dict[str, Any], *, dots: bool = False) -> str:
        name = _needed(schema, "name")
        if not isinstance(name, str) or not name:
            raise InvalidSchema(f"{_short(name)} is not a name in Avro.")
        if not all(map(_NAME.fullmatch, name.split(".") if dots else [name])):
            self.faults.append(f"{_short(name)} is not a name in Avro.")
        return name

    def _aliases(self, schema: dict[str, Any]) -> list[str]:
        try:
            return _texts(schema, "aliases")
        except InvalidSchema as error:
            self.faults.append(str(error))
            return []


def _logical(schema: dict[str, Any]) -> str:
    name = schema.get("logicalType")
    if name == "decimal":
        return f"decimal({_short(schema.get('precision'))}, {_short(schema.get('scale', 0))})"
    return name if isinstance(name, str) and LOGICAL_TYPES.fullmatch(name) else ""


def _full_name(name: str, namespace: str) -> str:
    return name if "." in name or not namespace else f"{namespace}.{name}"


def _needed(schema: dict[str, Any], key: str) -> Any:
    if key not in schema:
        raise InvalidSchema(f"{_short(schema)} has no {key!r}.")
    return schema[key]


def _texts(schema: dict[str, Any], key: str) -> list[str]:
    values = schema.get(key, [])
    if not isinstance(values, list) or not all(isinstance(value, str) for value in values):
        raise InvalidSchema(f"{key!r} in {_short(schema)} is not a list of strings.")
    return values


def _short(value: Any) -> str:
    text = write_json(value)
    return text if len(text) <= 80 else f"{text[:77]}…"


def _fits(value: Any, kind: Type) -> bool:
    """Whether a JSON value can be the default of a field of this type."""
    match kind.kind:
        case "null":
            return value is None
        case "boolean":
            return isinstance(value, bool)
        case "int" | "long":
            bits = 31 if kind.kind == "int" else 63
            return type(value) is int and -(2**bits) <= value < 2**bits
        case "float" | "double":
            return type(value) in (int, float) or value in ("NaN", "Infinity", "-Infinity")
        case "string" | "bytes" | "fixed":
            return isinstance(value, str)
        case "enum":
            return value in kind.symbols if isinstance(value, str) else False
        case "array":
            return isinstance(value, list) and all(_fits(item, kind.parts[0]) for item in value)
        case "map":
            return isinstance(value, dict) and all(
                _fits(item, kind.parts[0]) for item in value.values()
            )
        case "union":
            return any(_fits(value, part) for part in kind.parts)
    return isinstance(value, dict) and all(
        _fits(value[field.name], field.type) if field.name in value else field.has_default
        for field in kind.fields
    )


def _compare(
    compared: SchemaComparison[Type], reader: Type, writer: Type, path: str
) -> Iterator[str]:
    if writer.kind == "union":
        for part in writer.parts:
            yield from compared.inner(reader, part, path)
    elif reader.kind == "union":
        branches = _branches(reader, writer)
        if not branches:
            yield f"{at(path)}no type of the reader's union can read {writer}."
        for part in branches:
            yield from compared.inner(part, writer, path)
    elif not _matches(reader, writer):
        yield f"{at(path)}the reader expects {reader}, but {writer} was written."
    elif reader.logical != writer.logical and (reader.logical or "decimal" in writer.logical):
        expected, written = (side.logical or side.kind for side in (reader, writer))
        yield f"{at(path)}the reader expects {expected}, but {written} was written."
    elif reader.kind != writer.kind:
        return
    elif reader.kind == "record":
        yield from _compare_fields(compared, reader, writer, path)
    elif reader.kind == "enum":
        missing = sorted(set(writer.symbols) - set(reader.symbols))
        if missing and not reader.has_default:
            names = ", ".join(missing)
            yield f"{at(path)}{reader} has no default and lacks the symbols {names}."
    elif reader.kind == "fixed":
        if reader.size != writer.size:
            yield f"{at(path)}{reader} has {reader.size} bytes, but {writer.size} were written."
    else:
        for mine, theirs in zip(reader.parts, writer.parts, strict=True):
            yield from compared.inner(mine, theirs, f"{path}/{reader.kind}")


def _compare_fields(
    compared: SchemaComparison[Type], reader: Type, writer: Type, path: str
) -> Iterator[str]:
    written = {theirs.name: theirs for theirs in writer.fields}
    claimed = Counter(
        name
        for reader_field in reader.fields
        for name in {reader_field.name, *reader_field.aliases}
    )
    for expected_field in reader.fields:
        names = sorted({expected_field.name, *expected_field.aliases} & written.keys())
        here = f"{path}/{expected_field.name}"
        for name in names:
            yield from compared.inner(expected_field.type, written[name].type, here)
        if len(names) > 1:
            yield f"{at(here)}{' and '.join(names)} were written, and both would be this field."
        elif not expected_field.has_default and not names:
            yield f"{at(here)}{writer} was written without this field, and it has no default."
        elif not expected_field.has_default and claimed[names[0]] > 1:
            yield f"{at(here)}another field may take {names[0]}, and this one has no default."


def _branches(union: Type, writer: Type) -> list[Type]:
    """The branches that readers take: some the one with the same type and full name, others the
    first one that matches."""
    same = [part for part in union.parts if (part.kind, part.name) == (writer.kind, writer.name)]
    if same and not writer.name:
        return same
    return same + [branch for branch in union.parts if _may_take(branch, writer)][:1]


def _may_take(branch: Type, writer: Type) -> bool:
    """Some readers do not distinguish records, enums and fixed types when they choose a branch."""
    if branch.name and writer.name:
        return writer.local_name in (
            name.rpartition(".")[2] for name in (branch.name, *branch.aliases)
        )
    return _matches(branch, writer)


def _matches(reader: Type, writer: Type) -> bool:
    if reader.kind != writer.kind:
        return reader.kind in PROMOTIONS.get(writer.kind, ())
    return reader.local_name == writer.local_name or writer.name in reader.aliases
