"""`register_schema` keeps the schema of a type, and the registry judges the changes of the type."""

import asyncio
import enum
import json
import socket
from dataclasses import make_dataclass
from datetime import datetime
from decimal import Decimal
from ipaddress import IPv4Address
from typing import Annotated
from uuid import UUID

import jsonschema
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster import ConfigError, IncompatibleSchema, Unavailable
from aegis_cluster.schemas.json.schema import JsonSchema
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.models.schema import schema_of
from aegis_cluster.wire.payload import encode_payload
from tests.http.in_process_gateway import doors
from tests.shop_models import KINDS, Line, of_pydantic
from tests.wire.test_models import SEEDED, Card, Cash, Sale, orders, sales


def in_a_union(name, fields):
    return make_dataclass(name, [("paid", Card | Cash), *fields])


def text_of(kind):
    return json.dumps(schema_of(Model(kind)))


SMALL, LARGE = (
    enum.Enum("Size", {"S": "s", "M": "m"}),
    enum.Enum("Size", {"S": "s", "M": "m", "L": "l"}),
)
LONGER = make_dataclass("Line", [("item", str), ("count", int, 1), ("tax", int, 0)])
CHANGES = [
    ([("a", int)], [("a", int), ("b", str, "")], True),
    ([("a", int)], [("a", int | None)], True),
    ([("a", int)], [("a", float)], True),
    ([("a", UUID)], [("a", str)], True),
    ([("a", SMALL)], [("a", LARGE)], True),
    ([("a", list[Line])], [("a", list[LONGER])], True),
    ([("a", Card)], [("a", Card | Cash)], True),
    ([("a", Decimal), ("t", datetime)], [("a", Decimal), ("t", datetime), ("b", int, 0)], True),
    ([("a", int)], [("a", int), ("b", str)], False),
    ([("a", int)], [("a", str)], False),
    ([("a", int)], [("b", int, 0)], False),
    ([("a", str)], [("a", UUID)], False),
    ([("a", str)], [("a", Decimal)], False),
    ([("a", UUID)], [("a", datetime)], False),
    ([("a", list[str])], [("a", list[datetime])], False),
    ([("a", LARGE)], [("a", SMALL)], False),
    ([("a", int | None)], [("a", int)], False),
    ([("a", str)], [("a", bytes)], False),
    ([("a", dict[str, int])], [("a", dict[int, int])], False),
    ([("a", Card)], [("a", Card | make_dataclass("Coupon", [("number", str)]))], False),
    ([("a", Line)], [("a", LONGER | make_dataclass("Gift", [], bases=(Line,)))], False),
    ([("a", Card | Line)], [("a", Card | LONGER)], True),
    ([("a", Card)], [("a", make_dataclass("CreditCard", [("number", str)]))], True),
]


@pytest.mark.parametrize("make", [make_dataclass, msgspec.defstruct, of_pydantic, in_a_union])
def test_changes_of_a_type_are_judged(make):
    for before, after, is_compatible in CHANGES:
        old, new = (JsonSchema(text_of(make("Order", fields)), {}) for fields in (before, after))
        assert (not new.problems_reading(old)) == is_compatible, (before, after)


def schema_with(kind, make=of_pydantic):
    return JsonSchema(text_of(make("Order", [("a", list[kind | None])])), {})


def decimal(**limits):
    return Annotated[Decimal, pydantic.Field(**limits)]


@pytest.mark.parametrize(
    ("wide", "narrow", "make"),
    [
        (datetime, pydantic.AwareDatetime, of_pydantic),
        (datetime, pydantic.PastDatetime, of_pydantic),
        (datetime, Annotated[datetime, msgspec.Meta(tz=True)], make_dataclass),
        (Decimal, decimal(gt=0), of_pydantic),
        (decimal(ge=0), decimal(gt=0), of_pydantic),
        (decimal(le=100), decimal(le=99), of_pydantic),
        (decimal(decimal_places=10), decimal(decimal_places=2), of_pydantic),
        (str, IPv4Address, of_pydantic),
    ],
)
def test_limits_that_json_schema_lacks_are_judged_too(wide, narrow, make):
    wide, narrow = schema_with(wide, make), schema_with(narrow, make)
    assert narrow.problems_reading(wide)
    assert not wide.problems_reading(narrow)
    as_released = JsonSchema(narrow.text.replace("x-aegis-", "x-unknown-"), {})
    assert not narrow.problems_reading(as_released)


def test_another_text_for_bytes_is_no_compatible_change():
    assert schema_with(bytes).problems_reading(schema_with(bytes, make_dataclass))


CHECKERS = {
    kind: jsonschema.Draft202012Validator(json.loads(text_of(kind))) for kind in (*KINDS, Sale)
}


@SEEDED
@given(st.one_of(*map(orders, KINDS), sales(st.just([]))))
def test_what_a_model_writes_is_valid_by_its_schema(value):
    CHECKERS[type(value)].validate(json.loads(encode_payload(value)[0]))


def test_the_engine_and_a_door_keep_one_registry(tmp_path):
    first, second, third = (
        make_dataclass("Order", [("a", int), *more]) for more in ([], [("b", int, 0)], [("c", int)])
    )

    async def work():
        async with doors(tmp_path) as (engine, (address,)):
            assert await engine.register_schema("t", first) == 1
            assert await engine.register_schema("t", second, registry=address) == 2
            assert await engine.register_schema("u", Sale) == 3
            for registry in (None, address):
                assert await engine.register_schema("t", first, registry=registry) == 1
                with pytest.raises(IncompatibleSchema, match=r"rejects Order.*'t-value'.*\bc\b"):
                    await engine.register_schema("t", third, registry=registry)
            with pytest.raises(ConfigError, match="registry is no address"):
                await engine.register_schema("t", first, registry="127.0.0.1:8081")
            with socket.socket() as deaf:
                deaf.bind(("127.0.0.1", 0))
                nobody = f"http://me:secret@127.0.0.1:{deaf.getsockname()[1]}"
                with pytest.raises(Unavailable, match=r"registry at 127\.0\.0\.1:"):
                    await engine.register_schema("t", first, registry=nobody)

    asyncio.run(work())
