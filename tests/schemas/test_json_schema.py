"""JSON Schemas: who accepts whose documents."""

from __future__ import annotations

import json
from typing import Any

import pytest

from aegis_cluster.schemas.json.schema import JsonSchema
from tests.http.in_process_gateway import faults_of


def schema(value: Any, **references: Any) -> JsonSchema:
    return JsonSchema(
        json.dumps(value), {name: json.dumps(schema) for name, schema in references.items()}
    )


INTEGER, TEXT = {"type": "integer"}, {"type": "string"}


def thing(required: list[str] | None = None, rest: Any = None, **properties: Any) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "object", "properties": properties}
    if required:
        schema["required"] = required
    return schema if rest is None else {**schema, "additionalProperties": rest}


LATEST = {"$schema": "https://json-schema.org/draft/2020-12/schema"}


def sealed(**properties: Any) -> dict[str, Any]:
    return LATEST | {"allOf": [thing(**properties)], "unevaluatedProperties": False}


def behind_then(kind: Any) -> dict[str, Any]:
    return {"if": {"required": ["a"]}, "then": {"$ref": "#/$defs/x"}, "$defs": {"x": thing(a=kind)}}


def tagged(*tags: str, **properties: Any) -> dict[str, Any]:
    return {"oneOf": [thing(["is"], False, **{"is": {"const": x}}, **properties) for x in tags]}


REFERRING = {"$ref": "#/$defs/x", "$defs": {"x": TEXT}}
CASES = {
    # the new schema, the old one, whether the new one accepts the old one's documents
    "a type behind then may not change": (behind_then(INTEGER), behind_then(TEXT), False),
    "a type behind then may become wider": (behind_then({}), behind_then(TEXT), True),
    "a limit beside $ref counts": (REFERRING | {"maxLength": 2}, REFERRING, False),
    "sealed: a property may come": (sealed(a=TEXT, b=TEXT), sealed(a=TEXT), True),
    "sealed: a property may not go": (sealed(a=TEXT), sealed(a=TEXT, b=TEXT), False),
    "an overlapping alternative may not come": ({"oneOf": [TEXT, {}]}, {"oneOf": [TEXT]}, False),
    "a tagged alternative may come": (tagged("a", "b", "c"), tagged("a", "b"), True),
    "tagged alternatives may grow": (tagged("a", "b", more=TEXT), tagged("a", "b"), True),
    "values may become alternatives": (
        {"oneOf": [{"const": 1}, {"minimum": 2}]},
        {"enum": [1, 2]},
        True,
    ),
    "a step may become finer": ({"multipleOf": 0.01}, {"multipleOf": 0.1}, True),
    "a step may not become coarser": ({"multipleOf": 0.1}, {"multipleOf": 0.01}, False),
    "a type may become wider": ({"type": "number"}, INTEGER, True),
    "a type may not become narrower": (INTEGER, {"type": "number"}, False),
    "a type may be added": ({"type": ["string", "null"]}, TEXT, True),
    "a type may not be removed": (TEXT, {"type": ["string", "null"]}, False),
    "open: a property may not come": (thing(a=INTEGER, b=TEXT), thing(a=INTEGER), False),
    "open: a property without a constraint may come": (
        thing(a=INTEGER, b={}),
        thing(a=INTEGER),
        True,
    ),
    "open: a property may go": (thing(a=INTEGER), thing(a=INTEGER, b=TEXT), True),
    "closed: a property may come": (
        thing(rest=False, a=INTEGER, b=TEXT),
        thing(rest=False, a=INTEGER),
        True,
    ),
    "closed: a property may not go": (thing(rest=False), thing(rest=False, a=INTEGER), False),
    "partly open: a property may come if it fits": (
        thing(rest=TEXT, a={"type": ["string", "null"]}),
        thing(rest=TEXT),
        True,
    ),
    "partly open: a property may not come if it differs": (
        thing(rest=TEXT, a=INTEGER),
        thing(rest=TEXT),
        False,
    ),
    "partly open: a property may go if it fits": (thing(rest=TEXT), thing(rest=TEXT, a=TEXT), True),
    "an object may be opened": (thing(a=INTEGER), thing(rest=False, a=INTEGER), True),
    "an object may not be closed": (thing(rest=False, a=INTEGER), thing(a=INTEGER), False),
    "a property may become optional": (thing(a=INTEGER), thing(["a"], a=INTEGER), True),
    "a property may not become required": (thing(["a"], a=INTEGER), thing(a=INTEGER), False),
    "a default does not stand for a required property": (
        thing(["a"], a={**INTEGER, "default": 0}),
        thing(a=INTEGER),
        False,
    ),
    "a limit may be raised": ({**TEXT, "maxLength": 9}, {**TEXT, "maxLength": 5}, True),
    "a limit may not be lowered": ({**TEXT, "maxLength": 5}, {**TEXT, "maxLength": 9}, False),
    "a limit may not come": ({**INTEGER, "minimum": 0}, INTEGER, False),
    "a limit may go": (INTEGER, {**INTEGER, "minimum": 0}, True),
    "an exclusive limit fits in an inclusive one": (
        {**INTEGER, "maximum": 5},
        {**INTEGER, "exclusiveMaximum": 5},
        True,
    ),
    "an inclusive limit does not fit in an exclusive one": (
        {**INTEGER, "exclusiveMaximum": 5},
        {**INTEGER, "maximum": 5},
        False,
    ),
    "a pattern may not change": ({**TEXT, "pattern": "a"}, {**TEXT, "pattern": "b"}, False),
    "a value may be added": ({"enum": ["a", "b"]}, {"enum": ["a"]}, True),
    "a value may not be removed": ({"enum": ["a"]}, {"enum": ["a", "b"]}, False),
    "1 and true are different values": ({"enum": [1]}, {"enum": [True]}, False),
    "an alternative may come": ({"oneOf": [TEXT, INTEGER]}, {"oneOf": [TEXT]}, True),
    "an alternative may not go": ({"oneOf": [TEXT]}, {"oneOf": [TEXT, INTEGER]}, False),
    "one type may become an alternative": ({"anyOf": [TEXT, INTEGER]}, TEXT, True),
    "alternatives and lists of types are the same": (
        {"anyOf": [TEXT, INTEGER]},
        {"type": ["string", "integer"]},
        True,
    ),
    "a part of allOf may go": (TEXT, {"allOf": [TEXT, {"maxLength": 5}]}, True),
    "a part of allOf may not come": ({"allOf": [TEXT, {"maxLength": 5}]}, TEXT, False),
    "items are compared": (
        {"type": "array", "items": INTEGER},
        {"type": "array", "items": TEXT},
        False,
    ),
    "unique items may not come": ({"type": "array", "uniqueItems": True}, {"type": "array"}, False),
    "everything is accepted by true": (True, TEXT, True),
    "nothing is accepted by false": (False, TEXT, False),
}


@pytest.mark.parametrize("case", CASES)
def test_a_schema_accepts_the_documents_of_another(case):
    reader, writer, is_accepted = CASES[case]
    assert (schema(reader).problems_reading(schema(writer)) == []) == is_accepted


@pytest.mark.parametrize("case", CASES)
def test_every_schema_accepts_its_own_documents(case):
    for version in CASES[case][:2]:
        assert schema(version).problems_reading(schema(version)) == []


def test_a_schema_may_contain_itself():
    def tree(value: Any) -> JsonSchema:
        node = {"type": "object", "properties": {"left": {"$ref": "#/$defs/node"}, "value": value}}
        return schema({"$ref": "#/$defs/node", "$defs": {"node": node}})

    assert tree({"type": "number"}).problems_reading(tree(INTEGER)) == []
    assert tree(TEXT).problems_reading(tree(INTEGER)) != []


def test_references_lead_to_other_schemas():
    other = thing(rest=False, street=TEXT)
    user = {"$id": "http://x.org/user", "properties": {"home": {"$ref": "address.json"}}}
    references = {"address.json": json.dumps(other)}
    parsed = JsonSchema(json.dumps(user), references)
    assert parsed.problems_reading(parsed) == []
    assert parsed.faults() == []
    assert "address.json" in schema(user).faults()[0]


@pytest.mark.parametrize(
    "value",
    [
        LATEST | {"properties": {"a": {"$anchor": "x"}, "b": {"$ref": "#x"}}},
        {"$defs": {"b": {"$id": "https://x.org/b"}}, "items": {"$ref": "https://x.org/b"}},
        {"items": {"$ref": "http://json-schema.org/draft-07/schema#"}},
        {"maximum": 1, "exclusiveMaximum": True, "items": [TEXT], "pattern": r"\p{L}"},
        {"dependencies": {"a": TEXT, "b": ["c"]}, "not": {"$ref": "#/dependencies/a"}},
    ],
    ids=range(5),
)
def test_unusual_schemas_are_valid(value):
    assert schema(value).faults() == []
    assert schema(value | {"title": "new"}).problems_reading(schema(value)) == []


def test_a_reference_reads_no_file(tmp_path):
    (file := tmp_path / "other.json").write_text("{}")
    assert "leads to no schema" in schema({"$ref": file.as_uri()}).faults()[0]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "1",
        '{"type": "text"}',
        '{"properties": []}',
        '{"properties": {"a": 1}}',
        '{"$ref": "#/nowhere"}',
        '{"$ref": "#"}',
        '{"maxLength": "5"}',
        '{"allOf": {}}',
        '{"not":' * 4_000,
        '{"enum": 1}',
        '{"required": [1]}',
        r'{"title": "\ud800"}',
        '{"additionalProperties": []}',
        '{"$ref": "http://["}',
        '{"minLength": -1}',
        '{"maximum": 1e999}',
    ],
    ids=range(18),
)
def test_what_is_no_schema_is_refused(text):
    assert faults_of(JsonSchema, text)


def test_a_costly_pattern_of_a_user_is_not_tried():
    """This pattern would take longer than the universe has existed."""
    old = {"patternProperties": {"^(a|a)*$": INTEGER}, "additionalProperties": False}
    new = {**old, "properties": {"a" * 60 + "b": TEXT}}
    assert schema(new).problems_reading(schema(old)) != []
