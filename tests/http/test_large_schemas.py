"""The work to parse and compare schemas grows no faster than they do."""

from __future__ import annotations

import sys

import pytest

from aegis_cluster.http import schemas
from aegis_cluster.http.schemas import json_schema
from tests.http import test_avro as avro
from tests.http import test_json_schema as json
from tests.http.test_protobuf import proto3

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


def proto_messages(count):
    return proto3("".join(numbered("message M{} {{ int32 a = 1; }}", count)))


def proto_fields(count):
    return proto3(f"message M {{ {''.join(numbered('int32 f{0} = {0};', count))} }}")


def proto_oneofs(count):
    return proto3(
        f"message M {{ {''.join(numbered('oneof o{0} {{ int32 f{0} = {0}; }}', count))} }}"
    )


PAIRS = {
    "Avro's fields": (avro_fields, avro_fields),
    "Avro's records": (avro_records, avro_records),
    "JSON's properties": (json_properties, json_properties),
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


def test_each_value_of_a_long_enum_is_compared_once(monkeypatch):
    """A search in a list is a single line, so its comparisons are counted."""
    compared = []

    class Counted(str):
        __hash__ = str.__hash__

        def __eq__(self, other):
            compared.append(other)
            return super().__eq__(other)

    values = json_schema._values
    monkeypatch.setattr(json_schema, "_values", lambda schema: list(map(Counted, values(schema))))
    reader, writer = (json.schema({"enum": numbered("v{}", count)}) for count in (SMALL + 1, SMALL))
    assert reader.problems_reading(writer) == []
    assert len(compared) == SMALL
