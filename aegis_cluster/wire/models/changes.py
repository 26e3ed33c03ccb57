"""Finds changes between the schemas of two models that JSON Schema takes for harmless.

Its reader checks more than its schema
can say: the bounds of decimals and times, the format of a text, and which member of a union a
record is. Its schema has that as annotations, which validators and other schema registries ignore.

Schemas of release 0.3 have no annotations. They are taken to have the reader's limits, or a program
could not register its unchanged class after an upgrade.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from aegis_cluster.wire.types import TYPES

Schema = dict[str, Any]

MODEL_KEY: Final = "x-aegis-model"
LIMITS_KEY: Final = "x-aegis-limits"
LIMITS: Final = (
    "gt", "ge", "lt", "le", "multiple_of", "max_digits", "decimal_places", "tz_constraint",
    "now_op", "version",
)  # fmt: skip
"""The constraints, by Pydantic's names."""
KEY_TYPES: Final = ("int", "float", "bool", "decimal", "uuid", "date", "datetime", "time")
_OF_BYTES: Final = ("base64", "binary")
_PARSERS: Final = {row.format: row.from_text for row in TYPES.values()}


def narrowings(reader: Any, writer: Any) -> list[str]:
    """Why a model may refuse or misread records that are valid by its schema. There are none for
    a schema that is not a model's."""
    problems: list[str] = []
    if isinstance(reader, dict) and isinstance(writer, dict) and MODEL_KEY in reader:
        try:
            problems += _ModelComparison(reader, writer).of(reader, writer, "#")
        except LookupError, TypeError, AttributeError, RecursionError:
            problems.append(f"A schema with {MODEL_KEY!r} cannot be compared with this one.")
    return problems


class _ModelComparison:
    def __init__(self, reader: Schema, writer: Schema) -> None:
        self._roots = reader, writer
        self._is_annotated = MODEL_KEY in writer
        self._seen: set[tuple[int, int]] = set()

    def of(self, reader: Any, writer: Any, path: str) -> Iterator[str]:
        if (id(reader), id(writer)) in self._seen:
            return
        self._seen.add((id(reader), id(writer)))
        mine, theirs = map(_members, (reader, writer), self._roots, strict=False)
        for written in theirs:
            candidates = _takers(mine, written)
            if rivals := _new_matches(candidates, written, mine, theirs):
                yield f"{path}: records of {written.get('title')} could be read as {rivals[0]}."
            problems = [list(self._member(candidate, written, path)) for candidate in candidates]
            yield from min(problems, key=len, default=())

    def _member(self, reader: Schema, writer: Schema, path: str) -> Iterator[str]:
        mine = _format(reader)
        theirs = _format(writer)
        is_narrower = self._is_annotated and mine is not None and "enum" not in writer
        if mine != theirs and (is_narrower or mine in _OF_BYTES or theirs in _OF_BYTES):
            yield f"{path}: {theirs or 'text'} would be read as {mine or 'text'}."
        if self._is_annotated:
            before = writer.get(LIMITS_KEY, {})
            for name, limit in reader.get(LIMITS_KEY, {}).items():
                if not _follows(name, reader[LIMITS_KEY], before, mine):
                    yield f"{path}: the limit {name} = {limit} was added or made stricter."
        reader_inner = _inner(reader)
        for name, written in _inner(writer).items():
            candidate = (
                reader_inner.get(name)
                or reader_inner.get("items")
                or reader_inner.get("additionalProperties")
            )
            yield from self.of(candidate, written, f"{path}/{name}")


def _members(schema: Any, root: Schema) -> list[Schema]:
    found = []
    waiting = [schema]
    seen = set()
    for part in waiting:
        if isinstance(part, dict) and id(part) not in seen:
            seen.add(id(part))
            if "$ref" in part:
                waiting.append(root.get("$defs", {}).get(part["$ref"].rpartition("/")[2]))
            elif "anyOf" in part:
                waiting += part["anyOf"]
            else:
                found.append(part)
    return found


def _inner(schema: Schema) -> dict[str, Any]:
    items = {str(index): item for index, item in enumerate(schema.get("prefixItems", ()))}
    others = {key: schema[key] for key in ("items", "additionalProperties") if key in schema}
    return {**items, **others, **schema.get("properties", {})}


def _format(schema: Schema) -> str | None:
    name: str | None = schema.get("contentEncoding") or schema.get("format")
    if name and name.startswith("uuid"):  # its version is a limit
        return "uuid"
    return "base64" if name == "base64url" else name


def _takers(members: list[Schema], written: Schema) -> list[Schema]:
    """The members as which a reader may take the written one, if no header names its class."""
    alike = [member for member in members if member.get("type") == written.get("type")]
    if "properties" not in written:
        return [member for member in alike if _format(member) == _format(written)] or alike
    fields = written["properties"]
    covering = [
        member
        for member in alike
        if {*member.get("required", ())} <= fields.keys() <= member.get("properties", {}).keys()
        and not any(
            _have_disjoint_tags(field_schema, member["properties"][key])
            for key, field_schema in fields.items()
        )
    ]
    return [
        member for member in covering if len(member.get("properties", ())) == len(fields)
    ] or covering


def _have_disjoint_tags(first: Schema, second: Schema) -> bool:
    """Whether two fields are tags with no value in common."""
    if not (isinstance(first, dict) and isinstance(second, dict)):
        return False
    values, other = (
        [schema["const"]] if "const" in schema else schema.get("enum") for schema in (first, second)
    )
    return bool(values and other and not any(value in other for value in values))


def _new_matches(
    candidates: list[Schema], written: Schema, mine: list[Schema], theirs: list[Schema]
) -> list[Any]:
    """The names of other classes that have begun to take the written one."""
    if "properties" not in written:
        return []
    now = _titles(candidates)
    before = _titles(_takers(theirs, written))
    is_gone = written.get("title") not in _titles(mine)
    if is_gone:  # it may have a new name
        return (
            now if len(now) > len(before) else [title for title in now if title in _titles(theirs)]
        )
    return [title for title in now if title not in before]


def _titles(schemas: list[Schema]) -> list[Any]:
    return [schema.get("title") for schema in schemas]


def _follows(name: str, limits: dict[str, str], before: dict[str, str], form: str | None) -> bool:
    """Whether a limit holds for all values that had the earlier limits."""
    limit = limits[name]
    parse = _PARSERS.get(form, str)
    with suppress(KeyError, ValueError, TypeError, ArithmeticError):
        if name == "max_digits":
            return int(limit) >= int(before[name]) and _whole_digits(limits) >= _whole_digits(
                before
            )
        if name == "decimal_places":
            return int(limit) >= int(before.get(name) or before["max_digits"])
        if name == "multiple_of":
            return not parse(before[name]) % parse(limit)
        if name in ("gt", "ge", "lt", "le"):
            strict = name[0] + "t"
            loose = name[0] + "e"
            old = parse(before.get(strict) or before[loose])
            new = parse(limit)
            if old == new:
                return strict in before or name == loose
            return bool(old > new if name[0] == "g" else old < new)
    return before.get(name) == limit


def _whole_digits(limits: dict[str, str]) -> int:
    return int(limits["max_digits"]) - int(limits.get("decimal_places", 0))
