"""The same orders as dataclasses, msgspec structs, Pydantic models, and dicts with typed values."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

import msgspec
import pydantic

from aegis_cluster.bench.data_path import POOL
from tools.benchmarks.load import reading_rate
from tools.benchmarks.system import RATE, RECORDS, Load, new_topic, rate_since

if TYPE_CHECKING:
    from tools.benchmarks.system import Figures, GroupSystem, Record, Work

ORDERS: Final = 300_000
"""For each second of a turn."""


@dataclass
class Line:
    item: str
    count: int
    price: Decimal


@dataclass
class Order:
    id: UUID
    customer: str
    at: datetime
    total: Decimal
    points: int
    is_gift: bool
    weight: float
    note: str | None
    lines: list[Line]


class LineStruct(msgspec.Struct):
    item: str
    count: int
    price: Decimal


class OrderStruct(msgspec.Struct):
    id: UUID
    customer: str
    at: datetime
    total: Decimal
    points: int
    is_gift: bool
    weight: float
    note: str | None
    lines: list[LineStruct]


class LineModel(pydantic.BaseModel):
    item: str
    count: int
    price: Decimal


class OrderModel(pydantic.BaseModel):
    id: UUID
    customer: str
    at: datetime
    total: Decimal
    points: int
    is_gift: bool
    weight: float
    note: str | None
    lines: list[LineModel]


class Form(NamedTuple):
    """kind: the reader's `type`; None for dicts. encode, decode: the quickest calls of the model's
    own library, for Kafka's client. For dicts that is msgspec, which restores no types."""

    kind: Any
    make: Callable[[dict[str, Any]], Any]
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]

    @property
    def points(self) -> Callable[[Any], int]:
        """The function with which a reader looks at an order."""
        return attrgetter("points") if self.kind else itemgetter("points")


def _of_msgspec(kind: Any) -> Form:
    def make(fields: dict[str, Any]) -> Any:
        return msgspec.convert(fields, kind or dict)

    decoder = msgspec.json.Decoder(kind or Any)
    return Form(kind, make, msgspec.json.Encoder().encode, decoder.decode)


FORMS: Final = {
    "dataclass": _of_msgspec(Order),
    "struct": _of_msgspec(OrderStruct),
    "pydantic": Form(
        OrderModel,
        OrderModel.model_validate,
        OrderModel.__pydantic_serializer__.to_json,
        OrderModel.__pydantic_validator__.validate_json,
    ),
    "dict": _of_msgspec(None),
}


def orders(count: int) -> list[dict[str, Any]]:
    """Orders with one to three lines. They are the same in every run."""
    rng = random.Random(0)
    return [_order(rng) for _ in range(count)]


def records(form: Form, count: int) -> list[Record]:
    return [(order["customer"], form.make(order), None) for order in orders(count)]


def _order(rng: random.Random) -> dict[str, Any]:
    lines: list[dict[str, Any]] = [
        {
            "item": f"item-{rng.randrange(10_000)}",
            "count": rng.randint(1, 5),
            "price": Decimal(rng.randint(100, 20_000)).scaleb(-2),
        }
        for _ in range(rng.randint(1, 3))
    ]
    return {
        "id": UUID(int=rng.getrandbits(128), version=4),
        "customer": f"customer-{rng.randrange(5_000)}",
        "at": datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=rng.uniform(0, 1e7)),
        "total": sum(line["count"] * line["price"] for line in lines),
        "points": rng.randint(1, 500),
        "is_gift": rng.random() < 0.1,
        "weight": round(rng.uniform(0.1, 20), 2),
        "note": rng.choice((None, None, "Leave it at the door")),
        "lines": lines,
    }


@asynccontextmanager
async def _written_and_read(form: Form, system: GroupSystem, seconds: float) -> Work:
    """A turn writes orders to a new topic, and then reads them. The rate is that of writing."""
    load = Load(records(form, POOL))
    times = math.ceil(ORDERS * seconds / POOL)
    count = times * POOL
    total = times * sum(map(form.points, load.values))

    async def turn() -> Figures:
        async with new_topic(system) as topic:
            begun = time.perf_counter()
            for _ in range(times):
                await system.write_orders(topic, load, form)
            await system.flush()
            write = rate_since(begun, count)[RATE]
            read = await reading_rate(system.read_orders(topic, count, form), count, total)
        return {RATE: write, "read": read, RECORDS: count}

    yield turn


as_dataclasses = partial(_written_and_read, FORMS["dataclass"])
as_structs = partial(_written_and_read, FORMS["struct"])
as_pydantic = partial(_written_and_read, FORMS["pydantic"])
as_dicts = partial(_written_and_read, FORMS["dict"])
