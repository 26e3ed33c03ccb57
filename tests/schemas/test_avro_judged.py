"""Random Avro schemas are changed at random; `avro` and a real reader judge our verdicts."""

from __future__ import annotations

import copy
import io
import json
import random
from decimal import Decimal

import avro.schema
import fastavro
import pytest
from avro.compatibility import ReaderWriterCompatibilityChecker, SchemaCompatibilityType

from aegis_cluster.schemas.avro.schema import AvroSchema
from aegis_cluster.schemas.model import InvalidSchema

VALUES = {"null": None, "boolean": True, "int": 7, "long": 2**40, "float": 0.5, "double": 0.25,
          "string": "text", "bytes": b"data"}  # fmt: skip
PRICE = Decimal("12.3")


def random_type(rng, depth):
    name = f"{rng.choice('xyz')}{rng.randrange(9)}.{rng.choice('AB')}"
    match rng.randrange(10 if depth else 5):
        case 0:
            return {"type": "enum", "name": name, "symbols": rng.sample("PQR", 2)}
        case 1:
            return {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
        case 5:
            return {"type": "array", "items": random_type(rng, depth - 1)}
        case 6 | 7:
            return [random_type(rng, depth - 1) for _ in range(2)]
        case 8 | 9:
            fields = [random_field(rng, name, depth - 1) for name in rng.sample("abc", 2)]
            return {"type": "record", "name": name, "fields": fields}
    return rng.choice(list(VALUES))


def random_field(rng, name, depth):
    if rng.random() < 0.25:
        return {"name": name, "type": ["null", "int"], "default": None}
    return {"name": name, "type": random_type(rng, depth)}


def parts(value):
    if isinstance(value, dict | list):
        yield value
        for part in value.values() if isinstance(value, dict) else value:
            yield from parts(part)


def changed(rng, schema):
    new = copy.deepcopy(schema)
    part = rng.choice([part for part in parts(new) if isinstance(part, dict)])
    if "scale" in part:
        part[rng.choice(["scale", "precision"])] += 1
    elif "symbols" in part:
        part["symbols"] = rng.sample("PQR", rng.randint(2, 3))
    elif "fields" in part:
        part["fields"][rng.randrange(3) :] = [random_field(rng, "d", 1)]
    elif isinstance(part["type"], list):
        part["type"].insert(rng.randrange(3), random_type(rng, 1))
    elif "items" in part:
        part["items"] = [random_type(rng, 1), part["items"]]
    elif rng.random() < 0.2:
        part.update(name="e", aliases=[part["name"]])
    else:
        part["type"] = rng.choice([random_type(rng, 0), [random_type(rng, 1), part["type"]]])
    return new


def value_of(rng, kind):
    if isinstance(kind, list):
        branch = rng.choice(kind)
        value = value_of(rng, branch)
        return (branch["name"], value) if "name" in branch else value
    if isinstance(kind, str):
        return VALUES[kind]
    if "fields" in kind:
        return {field["name"]: value_of(rng, field["type"]) for field in kind["fields"]}
    if "items" in kind:
        return [value_of(rng, kind["items"])]
    return rng.choice(kind["symbols"]) if "symbols" in kind else PRICE


def judged(seeds):
    """Returns the verdicts."""
    verdicts = []
    for seed in seeds:
        rng = random.Random(seed)
        first = {"type": "record", "name": "R", "fields": [random_field(rng, x, 2) for x in "ab"]}
        old, new = rng.sample([first, changed(rng, first)], 2)
        try:
            writer, reader = (AvroSchema(json.dumps(schema), {}) for schema in (old, new))
        except InvalidSchema:
            continue
        verdicts.append(not reader.problems_reading(writer))
        if not verdicts[-1]:
            continue
        theirs = (avro.schema.parse(schema.text) for schema in (reader, writer))
        result = ReaderWriterCompatibilityChecker().get_compatibility(*theirs)
        assert result.compatibility is SchemaCompatibilityType.compatible, (seed, old, new)
        for _ in range(8):
            stored = io.BytesIO()
            fastavro.schemaless_writer(stored, old, value_of(rng, old))
            fastavro.schemaless_reader(io.BytesIO(stored.getvalue()), old, new)
    return verdicts


@pytest.mark.slow
def test_real_readers_read_what_we_call_compatible():
    verdicts = judged(range(400))
    assert min(verdicts.count(True), verdicts.count(False)) > 40
