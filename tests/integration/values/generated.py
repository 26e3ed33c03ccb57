"""Types and values from a seed, and the same type for Python, Avro and Protobuf.

A type is the name of a leaf, or a `Nested`, `Record` or `Choice`. A record's value is a `Branch`.
"""

import operator
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache, reduce
from itertools import count
from typing import Any, NamedTuple
from uuid import UUID

import pydantic

from aegis_cluster.wire.models.kinds import fields_of, is_model
from aegis_cluster.wire.models.reading import Branch
from tests.schemas.written import logical, record


class Leaf(NamedTuple):
    """avro, proto: None: the format lacks it."""

    python: type
    avro: Any
    proto: str | None
    draw: Any


def moment(rng):
    return datetime.min + timedelta(rng.randrange(600_000, 800_000), rng.random() * 86_399)  # noqa: DTZ901


def instant(rng):
    return moment(rng).replace(tzinfo=rng.choice([UTC, timezone(timedelta(minutes=-210))]))


def digits(rng, most):
    return rng.choice([1, -1]) * rng.randrange(10 ** rng.randint(0, most))


TEXTS = ["", "9.50", "2026-01-01", "abcd", "null", 'é"\n😀', "P1D", str(UUID(int=1))]
LEAVES = {
    "boolean": Leaf(bool, "boolean", "bool", lambda rng: rng.random() < 0.5),
    "integer": Leaf(int, "long", "int64", lambda rng: digits(rng, 18)),
    "float": Leaf(float, "double", "double", lambda rng: digits(rng, 25) / 7),
    "text": Leaf(str, "string", "string", lambda rng: rng.choice(TEXTS)),
    "bytes": Leaf(bytes, "bytes", "bytes", lambda rng: rng.randbytes(rng.randrange(6))),
    "decimal": Leaf(
        Decimal, logical("bytes", "decimal", precision=32, scale=8), None,
        lambda rng: Decimal(f"{digits(rng, 32)}e-8"),
    ),
    "uuid": Leaf(UUID, logical("string", "uuid"), None, lambda rng: UUID(bytes=rng.randbytes(16))),
    "date": Leaf(date, logical("int", "date"), None, lambda rng: moment(rng).date()),
    "time": Leaf(time, logical("long", "time-micros"), None, lambda rng: moment(rng).time()),
    "timestamp": Leaf(datetime, logical("long", "local-timestamp-micros"), None, moment),
    "timestamptz": Leaf(
        datetime, logical("long", "timestamp-micros"), "google.protobuf.Timestamp", instant
    ),
    "duration": Leaf(
        timedelta, None, "google.protobuf.Duration",
        lambda rng: timedelta(microseconds=digits(rng, 15)),
    ),
}  # fmt: skip


class Nested(NamedTuple):
    """how: "list", "map" or "optional"."""

    how: str
    inner: Any


class Record(NamedTuple):
    name: str
    fields: tuple


class Choice(NamedTuple):
    members: tuple


def draw_type(rng, leaves, forms, *, twins):
    """A record with a note, each leaf, and one field of each form. twins: only their names tell the
    members of unions apart."""
    names = (f"R{number}" for number in count())

    def some(keys, depth):
        return Record(next(names), tuple((key, draw(None, depth)) for key in keys))

    def draw(form, depth, possible=forms):
        form = form or (rng.choice(possible) if depth and rng.random() < 0.4 else "leaf")
        if form == "leaf":
            return rng.choice(leaves)
        if form == "record":
            return some("ab", depth - 1)
        if form == "union":  # one member has some of the fields of the other, or all
            large = some("ab", depth - 1)
            small = Record(next(names), large.fields[: 2 if twins else 1])
            return Choice(tuple(rng.sample([large, small], 2)))
        return Nested(form, draw(None, depth - 1, ["record"]))

    fields = [(f"a_{leaf}", leaf) for leaf in leaves] + [
        (f"a_{form}", draw(form, 3)) for form in forms
    ]
    return Record("Root", (("note", "text"), *rng.sample(fields, len(fields))))


def draw_value(rng, kind):
    match kind:
        case Record(name, fields):
            return Branch(name, {key: draw_value(rng, inner) for key, inner in fields})
        case Choice(members):
            return draw_value(rng, rng.choice(members))
        case Nested(how, inner):
            items = [draw_value(rng, inner) for _ in range(rng.randrange(3))]
            by_key = dict(zip("xy", items, strict=False))
            return {"list": items, "map": by_key, "optional": by_key.get("x")}[how]
    return LEAVES[kind].draw(rng)


def parts_of(kind):
    match kind:
        case Record(_, fields):
            inner = dict(fields).values()
        case Choice(inner):
            pass
        case _:
            inner = [kind.inner] if isinstance(kind, Nested) else []
    return [kind, *(part for inner_kind in inner for part in parts_of(inner_kind))]


def rebuilt(value, make=lambda _, fields: fields):
    """The value with `make(name, fields)` for each record or model."""
    if is_model(type(value)):
        value = Branch(type(value).__name__, fields_of(value))
    if isinstance(value, dict):
        items = {key: rebuilt(item, make) for key, item in value.items()}
        return make(value.name, items) if isinstance(value, Branch) else items
    return [rebuilt(item, make) for item in value] if isinstance(value, list) else value


def of_pydantic(name, fields):
    config = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", extra="forbid")
    return pydantic.create_model(
        name, __config__=config, **{key: (field_kind, ...) for key, field_kind in fields}
    )


@cache
def python_type(kind, make):
    match kind:
        case Record(name, fields):
            return make(name, [(key, python_type(inner, make)) for key, inner in fields])
        case Choice(members):
            return reduce(operator.or_, [python_type(member, make) for member in members])
        case Nested(how, inner):
            item = python_type(inner, make)
            return {"list": list[item], "map": dict[str, item], "optional": item | None}[how]
    return LEAVES[kind].python


def records_in(kind):
    return {part.name: part for part in parts_of(kind) if isinstance(part, Record)}


def as_models(values, kind, make):
    records = records_in(kind)
    return rebuilt(values, lambda name, fields: python_type(records[name], make)(**fields))


def avro_schema(kind, defined):
    match kind:
        case Record(name, _) if name in defined:
            return name
        case Record(name, fields):
            defined.add(name)
            return record(name, **{key: avro_schema(inner, defined) for key, inner in fields})
        case Choice(members):
            return [avro_schema(member, defined) for member in members]
        case Nested("optional", inner):
            return ["null", avro_schema(inner, defined)]
        case Nested("list", inner):
            return {"type": "array", "items": avro_schema(inner, defined)}
        case Nested("map", inner):
            return {"type": "map", "values": avro_schema(inner, defined)}
    return LEAVES[kind].avro


def proto_text(kind):
    def named(kind):
        if isinstance(kind, Nested):
            form = {"list": "repeated {}", "map": "map<string, {}>", "optional": "optional {}"}
            return form[kind.how].format(named(kind.inner))
        return kind.name if isinstance(kind, Record) else LEAVES[kind].proto

    lines = ['syntax = "proto3";']
    lines += [f'import "google/protobuf/{name}.proto";' for name in ("timestamp", "duration")]
    for name, fields in records_in(kind).values():
        declarations = (
            f"{named(field_kind)} {key} = {number};"
            for number, (key, field_kind) in enumerate(fields, 1)
        )
        lines.append(f"message {name} {{ {' '.join(declarations)} }}")
    return "\n".join(lines)
