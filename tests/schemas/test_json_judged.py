"""Random JSON Schemas are changed at random, and `jsonschema` judges our verdicts."""

from __future__ import annotations

import copy
import itertools
import json
import random

import pytest

from aegis_cluster.schemas.json.nodes import VALIDATORS
from aegis_cluster.schemas.json.schema import JsonSchema

TYPES = ["null", "boolean", "integer", "number", "string", "array", "object"]
SCALARS = [None, True, 0, 1, 1.0, 2, 3, -1, 1.5, "", "a", "b", "ab", "abc"]
NAMES = ["a", "b", "ab"]
PATTERNS = ["^a", "b$", "^b", "^(a|b)+$"]


THEMES = [
    "type required properties patternProperties additionalProperties",
    "type properties unevaluatedProperties allOf anyOf if then $ref dependentSchemas",
    "type prefixItems items unevaluatedItems contains minContains maxContains maxItems anyOf",
    "type const required properties oneOf not",
    "type enum minimum exclusiveMaximum multipleOf if then else oneOf not $ref",
]
"""Keywords whose meanings depend on each other. A schema has mostly those of one theme."""


def some(rng, values, most=2):
    return rng.sample(values, rng.randint(1, most))


def keyword(rng, depth):
    def inner():
        return random_schema(rng, depth - 1)

    def several():
        return [inner() for _ in range(rng.randint(1, 3))]

    plain = {
        "type": lambda: some(rng, TYPES, 3),
        "enum": lambda: some(rng, [*SCALARS[:4], *SCALARS[5:], [], {}], 4),
        "const": lambda: rng.choice(SCALARS),
        "maximum minimum exclusiveMaximum exclusiveMinimum": lambda: rng.randint(0, 2),
        "maxLength minLength maxItems minItems maxProperties minProperties minContains"
        " maxContains": lambda: rng.randint(0, 2),
        "multipleOf": lambda: rng.choice([0.5, 1, 2]),
        "pattern": lambda: rng.choice(PATTERNS),
        "uniqueItems": lambda: True,
        "required": lambda: some(rng, NAMES),
        "default": lambda: 0,
        "dependencies dependentRequired": lambda: {rng.choice(NAMES): some(rng, NAMES)},
    }
    nested = {
        "properties": lambda: {name: inner() for name in some(rng, NAMES)},
        "patternProperties": lambda: {pattern: inner() for pattern in some(rng, PATTERNS)},
        "additionalProperties unevaluatedProperties propertyNames": inner,
        "items unevaluatedItems contains": inner,
        "prefixItems": several,
        "allOf anyOf oneOf": several,
        "not if if then then else": inner,
        "dependentSchemas": lambda: {rng.choice(NAMES): inner()},
        "$ref": lambda: rng.choice(["#/definitions/d", "#/definitions/d", "#"]),
    }
    table = nested if rng.random() < 0.3 * depth else plain
    makers = [(name, make) for names, make in table.items() for name in names.split()]
    name, make = rng.choices(makers, [1 + 30 * (keyword in rng.theme) for keyword, _ in makers])[0]
    return name, make()


def random_schema(rng, depth):
    if rng.random() < 0.15:
        return rng.random() < 0.4
    return dict(keyword(rng, depth) for _ in range(rng.randint(1, 1 + max(depth, 0))))


def subschemas(schema):
    if isinstance(schema, dict):
        yield schema
        for key, value in schema.items():
            if key in ("properties", "patternProperties", "dependentSchemas", "definitions"):
                value = list(value.values())
            if key not in ("enum", "const", "dependencies", "dependentRequired"):
                for item in value if isinstance(value, list) else [value]:
                    yield from subschemas(item)


def changed(rng, schema):
    new = copy.deepcopy(schema)
    part = rng.choice(list(subschemas(new)))
    keys = [key for key in part if key not in ("$schema", "definitions")]
    value = part[key := rng.choice(keys)] if keys else None
    if rng.random() < 0.4 or not keys:
        part.update([keyword(rng, 2)])
    elif key in ("allOf", "anyOf", "oneOf", "prefixItems") and rng.random() < 0.6:
        value[rng.randint(0, len(value)) :] = [
            random_schema(rng, 1) for _ in range(rng.randrange(3))
        ]
    elif key.endswith("roperties") and isinstance(value, dict) and value and rng.random() < 0.6:
        value.pop(rng.choice(list(value)))
    else:
        del part[key]
    return new


def document(rng, depth=2):
    kind = rng.random() * depth
    if kind < 0.6:
        return rng.choice(SCALARS)
    if kind < 0.9:
        return [document(rng, depth - 1) for _ in range(rng.randrange(4))]
    names = rng.sample([*NAMES, "c"], rng.randrange(4))
    return {name: document(rng, depth - 1) for name in names}


DOCUMENTS = [*SCALARS, *(document(random.Random(number)) for number in range(100))]
DOCUMENTS = list({json.dumps(instance): instance for instance in DOCUMENTS}.values())


def judged(draft, seeds):
    """Returns how many changes were called compatible, and how many were refuted by the judge."""
    judge, called, refuted = VALIDATORS[draft], 0, 0
    for seed in seeds:
        rng = random.Random(seed)
        rng.theme = rng.choice(THEMES).split()
        first = dict(keyword(rng, 2) for _ in range(3))
        first |= {"$schema": judge.META_SCHEMA["$schema"]}
        first |= {"definitions": {"d": random_schema(rng, 2)}} if "$ref" in rng.theme else {}
        family = [first]
        for _ in range(4):
            family.append(changed(rng, rng.choice(family)))
        parsed = [(schema, JsonSchema(json.dumps(schema), {})) for schema in family]
        members = [
            (ours, list(map(judge(schema).is_valid, DOCUMENTS)))
            for schema, ours in parsed
            if not ours._readings[draft].faults
        ]
        for (old, written), (new, read) in itertools.permutations(members, 2):
            lost = [
                instance
                for instance, *fits in zip(DOCUMENTS, written, read, strict=True)
                if fits[0] > fits[1]
            ]
            refuted += bool(lost)
            if not new.problems_reading(old):
                called += 1
                assert not lost, (seed, old.text, new.text)
    return called, refuted


@pytest.mark.slow
@pytest.mark.parametrize("draft", [7, 2020])
def test_jsonschema_accepts_every_document_where_we_say_so(draft):
    called, refuted = judged(draft, range(60))
    assert called > 300
    assert refuted > 60
