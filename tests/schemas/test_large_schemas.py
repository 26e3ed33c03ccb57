"""The work to parse and compare schemas grows no faster than they do."""

from __future__ import annotations

import sys

import pytest

from aegis_cluster import schemas
from tests.schemas import test_avro as avro
from tests.schemas import test_json_schema as json
from tests.schemas.test_protobuf import proto3

SMALL, GROWTH = 100, 4


def numbered(text, count):
    return [text.format(number) for number in range(1, count + 1)]


def avro_fields(count):
    return avro.schema(avro.record(*((name, "int") for name in numbered("f{}", count))))


def avro_records(count):
    fields = [(name, avro.record(("a", "int"), name=name)) for name in numbered("R{}", count)]
    return avro.schema(avro.record(*fields))


def json_properties(count):
    return json.schema(json.thing(**dict.fromkeys(numbered("p{}", count), json.INTEGER)))


def json_values(count):
    return json.schema({"enum": numbered("v{}", count)})


def proto_messages(count):
    return proto3("".join(numbered("message M{} {{ int32 a = 1; }}", count)))


def proto_fields(count):
    return proto3(f"message M {{ {''.join(numbered('int32 f{0} = {0};', count))} }}")


def proto_oneofs(count):
    return proto3(
        f"message M {{ {''.join(numbered('oneof o{0} {{ int32 f{0} = {0}; }}', count))} }}"
    )


PAIRS = {
    "Avro's fields": (lambda count: avro_fields(count - 1), avro_fields),
    "Avro's records": (lambda count: avro_records(count - 1), avro_records),
    "JSON's properties": (lambda count: json_properties(count - 1), json_properties),
    "JSON's values": (lambda count: json_values(count + 1), json_values),
    "Protobuf's messages": (proto_messages, proto_messages),
    "Protobuf's oneofs": (proto_oneofs, proto_oneofs),
    "Protobuf's removed fields": (lambda count: proto_oneofs(count // 2), proto_fields),
}


def steps(reader, writer, count):
    """Return the lines of the registry's code that run to parse and compare two schemas."""
    (folder,) = schemas.__path__
    lines = 0

    def trace(frame, event, _):
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_code.co_filename.startswith(folder) else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        problems = reader(count).problems_reading(writer(count))
    finally:
        sys.settrace(before)
    assert problems == []
    return lines


@pytest.mark.parametrize("pair", PAIRS.values(), ids=PAIRS)
def test_the_steps_grow_in_proportion_to_the_schema(pair):
    assert SMALL < steps(*pair, GROWTH * SMALL) < 1.1 * GROWTH * steps(*pair, SMALL)


def avro_tree(leaf):
    kind = avro.record(("v", leaf), name="R25")
    for level in reversed(range(25)):
        kind = avro.record(("left", kind), ("right", f"R{level + 1}"), name=f"R{level}")
    return avro.schema(kind)


def json_tree(leaf):
    below = [{"$ref": f"#/$defs/{level + 1}"} for level in range(25)]
    levels = {level: json.thing(left=inner, right=inner) for level, inner in enumerate(below)}
    return json.schema({"$ref": "#/$defs/0", "$defs": levels | {25: {"type": leaf}}})


@pytest.mark.parametrize("tree", [avro_tree, json_tree])
def test_a_part_that_is_reached_in_millions_of_ways_gives_few_reasons(tree):
    assert len(tree("boolean").problems_reading(tree("string"))) in (1, 2)
