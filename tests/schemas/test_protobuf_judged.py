"""Random `.proto` files are changed at random, and the classes from protoc judge our verdicts."""

from __future__ import annotations

import random
from base64 import b64encode

import pytest
from google.protobuf import descriptor_pool, message_factory

from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.schemas.protobuf import protoc
from aegis_cluster.schemas.protobuf.schema import ProtobufSchema

VALUES = {
    "int32": -5, "int64": 2**40, "uint32": 2**31, "uint64": 2**63, "sint32": -5, "sint64": -(2**40),
    "fixed32": 2**31, "sfixed32": -5, "bool": True, "string": "text", "bytes": b"\xff", "E": 2,
    "F": 1, "double": 0.5,
}  # fmt: skip
PLACES = ["optional", "optional", "required", "repeated", "x", "y"]
"""A label, or the name of a oneof."""


def text_of(syntax, fields):
    lines = dict.fromkeys(PLACES, "")
    for number, (place, kind) in fields.items():
        lines[place] += f"{place if len(place) > 1 else ''} {kind} f{number} = {number}; "
    body = "".join(
        f"oneof {x} {{ {body} }}" if len(x) == 1 and body else body for x, body in lines.items()
    )
    enums = "enum E { E0 = 0; E1 = 1; E2 = 2; } enum F { F0 = 0; F1 = 1; }"
    return f'syntax = "{syntax}"; message M {{ {body} }} {enums}'


def class_of(text):
    file = protoc.compiled(text, {})
    file.name, pool = "m.proto", descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("M")), file


def values_in(message):
    values = {}
    for field, value in message.ListFields():
        listed = value if field.is_repeated else [value]
        values[field.number] = [item.encode() if isinstance(item, str) else item for item in listed]
    return values


def judged(seeds):
    """Returns the verdicts."""
    verdicts = []
    for seed in seeds:
        rng = random.Random(seed)
        syntax, kinds = rng.choice(["proto2", "proto2", "proto3"]), list(VALUES)
        old = {number: (rng.choice(PLACES), rng.choice(kinds)) for number in (1, 2, 3)}
        new, number = dict(old), rng.randint(1, 4)
        place, kind = new.pop(number, ("optional", "bool"))
        near = kinds[min(max(kinds.index(kind) + rng.choice((-1, 1)), 0), len(kinds) - 1)]
        new |= rng.choice([{}, {number: (rng.choice(PLACES), kind)}, {number: (place, near)}])
        texts = text_of(syntax, old), text_of(syntax, new)
        try:
            (writer, file), (reader, _) = map(class_of, texts)
        except InvalidSchema:
            continue
        written = ProtobufSchema(b64encode(file.SerializeToString()).decode(), {})
        verdicts.append(not ProtobufSchema(texts[1], {}).problems_reading(written))
        for _ in range(8 * verdicts[-1]):
            chosen = [
                x for x, (place, _) in old.items() if place == "required" or rng.random() < 0.6
            ]
            given = {x: VALUES[old[x][1]] for x in chosen}
            message = writer(
                **{f"f{x}": [v, v] if old[x][0] == "repeated" else v for x, v in given.items()}
            )
            read = reader.FromString(message.SerializeToString())
            assert read.IsInitialized(), (seed, texts)
            kept = {x: value for x, value in values_in(message).items() if x in new}
            assert values_in(read) == kept, (seed, texts)
    return verdicts


@pytest.mark.slow
def test_real_readers_get_every_value_where_we_say_so():
    verdicts = judged(range(120))
    assert min(verdicts.count(True), verdicts.count(False)) > 20
