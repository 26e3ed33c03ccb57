"""Avro schemas: what is accepted, and who can read whose data."""

from __future__ import annotations

import json
from typing import Any

import pytest

from aegis_cluster.schemas.avro.schema import AvroSchema
from aegis_cluster.schemas.model import InvalidSchema
from tests.http.in_process_gateway import faults_of


def schema(value: Any, **references: Any) -> AvroSchema:
    return AvroSchema(
        json.dumps(value), {name: json.dumps(schema) for name, schema in references.items()}
    )


def record(*fields: Any, name: str = "R", **more: Any) -> dict[str, Any]:
    declared = [
        {"name": field[0], "type": field[1], **(field[2] if field[2:] else {})} for field in fields
    ]
    return {"type": "record", "name": name, "fields": declared, **more}


def enum(*symbols: str, **more: Any) -> dict[str, Any]:
    return {"type": "enum", "name": "E", "symbols": list(symbols), **more}


def logical(kind: str, name: str, **more: Any) -> dict[str, Any]:
    return {"type": kind, "logicalType": name, **more}


PRICE = logical("bytes", "decimal", precision=9, scale=2)
MILLIS = logical("long", "timestamp-millis")
ITEM = record(("id", "int"), name="shop.Item")
NULLABLE = ["null", "string"]
CASES = {
    "a decimal keeps its scale": (PRICE | {"scale": 4}, PRICE, False),
    "a decimal keeps its precision": (PRICE | {"precision": 4}, PRICE, False),
    "a decimal may become optional": (["null", PRICE], PRICE, True),
    "a decimal is no text": ("string", PRICE, False),
    "a time keeps its unit": (logical("long", "timestamp-micros"), MILLIS, False),
    "a time may be read as its number": ("long", MILLIS, True),
    "a text need not be a UUID": (logical("string", "uuid"), "string", False),
    "an unknown logical type is ignored": (logical("long", "age"), "long", True),
    "the branch with the name has to read it": (
        [ITEM | {"name": "old.Item"}, record(("id", "string"), name="shop.Item")],
        ITEM,
        False,
    ),
    "the first branch with the short name has to read it": (
        [record(("id", "string"), name="old.Item"), ITEM],
        ITEM,
        False,
    ),
    "an alias takes a field from another": (
        record(("a", "int"), ("b", "int", {"aliases": ["a"]})),
        record(("a", "int")),
        False,
    ),
    "a number may become wider": ("long", "int", True),
    "a number may not become narrower": ("int", "long", False),
    "text and bytes read each other": ("bytes", "string", True),
    "a union reads one of its types": (NULLABLE, "string", True),
    "a type reads a union if it reads all of it": ("double", ["int", "float"], True),
    "a type does not read a wider union": ("string", NULLABLE, False),
    "a new field needs a default": (record(("a", "int")), record(), False),
    "a new field with a default": (record(("a", "int", {"default": 1})), record(), True),
    "a null default counts": (record(("a", NULLABLE, {"default": None})), record(), True),
    "a field may go": (record(), record(("a", "int")), True),
    "a field is found by its alias": (
        record(("b", "int", {"aliases": ["a"]})),
        record(("a", "int")),
        True,
    ),
    "a record keeps its name": (record(name="A"), record(name="B"), False),
    "a record is found by its alias": (record(name="A", aliases=["B"]), record(name="B"), True),
    "a namespace does not matter": (record(namespace="x"), record(namespace="y"), True),
    "a symbol may come": (enum("A", "B"), enum("A"), True),
    "a symbol may not go": (enum("A"), enum("A", "B"), False),
    "a default stands for symbols that went": (enum("A", default="A"), enum("A", "B"), True),
    "items are compared": (
        {"type": "array", "items": "int"},
        {"type": "array", "items": "long"},
        False,
    ),
    "values are compared": (
        {"type": "map", "values": "long"},
        {"type": "map", "values": "int"},
        True,
    ),
    "a fixed type keeps its size": (
        {"type": "fixed", "name": "F", "size": 4},
        {"type": "fixed", "name": "F", "size": 8},
        False,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_schema_reads_what_another_has_written(case):
    reader, writer, can_read = CASES[case]
    assert (schema(reader).problems_reading(schema(writer)) == []) == can_read


def test_a_type_may_contain_itself():
    def node(kind: str) -> AvroSchema:
        return schema(record(("next", ["null", "R"]), ("value", kind)))

    assert node("long").problems_reading(node("int")) == []
    assert node("int").problems_reading(node("long")) == [
        "/value: the reader expects int, but long was written."
    ]


def test_an_alternative_that_fails_later_does_not_count():
    """The second field is compared while the first one still counts as compatible."""
    inner = record(("back", ["null", "R"]), name="Inner")
    writer = record(("inner", inner), ("value", "string"))
    reader = record(("inner", ["null", inner]), ("value", "int"))
    assert schema(reader).problems_reading(schema(writer)) != []


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        '{"type": "recor"}',
        '"Unknown"',
        "[]x",
        '{"type": "record", "name": "R"}',
        '{"type": "record", "name": "1", "fields": []}',
        '["int", "int"]',
        '[["int"]]',
        '{"type": "enum", "name": "E", "symbols": ["A", "A"]}',
        '{"type": "array"}',
        '{"type": "fixed", "name": "F", "size": -1}',
        "NaN",
        "1",
        json.dumps(record(("a", "int", {"default": "x"}))),
        json.dumps(record(("a", "int"), ("a", "int"))),
        json.dumps(record(("a", record()))),
        '{"type":' * 5_000,
        '{"type":' * 100 + '"int"' + "}" * 100,
    ],
    ids=range(19),
)
def test_what_is_no_schema_is_refused(text):
    if text.startswith('{"type":' * 100 + '"'):
        assert AvroSchema(text, {}).text == '"int"'  # deep, but valid
        return
    assert faults_of(AvroSchema, text)


def test_the_text_has_one_form_whatever_the_order_and_spaces():
    first = AvroSchema(
        '{ "name":"R", "fields":[{"type":{"type":"int"},"name":"a"}], "type":"record"}', {}
    )
    assert first.text == '{"type":"record","name":"R","fields":[{"name":"a","type":"int"}]}'


def test_types_of_references_are_known():
    parsed = schema(record(("a", "x.Address")), address=record(name="Address", namespace="x"))
    assert "x.Address" in parsed.text
    with pytest.raises(InvalidSchema, match=r"x\.Address"):
        schema(record(("a", "x.Address")))


def test_a_namespace_that_is_null_counts_as_absent():
    outer = record(("a", record(name="Inner", namespace=None)), ("b", "air.Inner"), namespace="air")
    assert schema(outer).problems_reading(schema(outer)) == []


@pytest.mark.parametrize(
    "value",
    [
        record(("a", "double", {"default": "NaN"})),
        {"type": "string", "items": {"note": 1}, "fields": [1]},
    ],
)
def test_unusual_schemas_are_valid(value):
    assert schema(value).faults() == []
