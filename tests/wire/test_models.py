"""Models become plain JSON and come back equal; what does not fit is named by its field."""

import json
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, date, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field

from aegis_cluster import Message
from aegis_cluster.errors import CorruptRecord, Misuse, UnsupportedPayload
from aegis_cluster.wire.models.reading import Model
from aegis_cluster.wire.payload import decode_payload, encode_payload, encode_payloads
from tests.shop_models import (
    AS_JSON,
    KINDS,
    MISFIT,
    NAMES_THE_FIELD,
    Line,
    Order,
    OrderModel,
    Status,
    order,
)

SEEDED = settings(max_examples=25, deadline=None, derandomize=True)


@dataclass(frozen=True, slots=True)
class Card:
    number: str


@dataclass
class Cash:
    amount: Decimal
    change: Decimal = Decimal(0)


@dataclass
class Envelope[T]:
    body: list[T]


class Voucher(msgspec.Struct, tag=True, rename="camel", forbid_unknown_fields=True):
    paid_by: Card | Cash


@dataclass
class Sale:
    """No library reads this as a whole."""

    paid: Card | Cash | Voucher | None
    by_day: dict[date, tuple[Card | Cash, ...]] = field(default_factory=dict)
    pair: tuple[int, Card | Cash] = (0, Card(""))
    order: OrderModel | None = None
    wrapped: Envelope[Card | Cash] | None = None
    earlier: list[Sale] = field(default_factory=list)
    spans: frozenset[timedelta] = frozenset()
    data: bytes = b""
    opens: time = time(8)


class Aliased(BaseModel):
    both: int = Field(0, alias="Both")
    written: int = Field(0, serialization_alias="Written")
    read: int = Field(0, validation_alias="Read")


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)
    day: date
    inner: dict[str, list[Aliased | None]] = {}

    @pydantic.computed_field
    @property
    def year(self) -> int:
        return self.day.year


@pydantic.dataclasses.dataclass
class Positive:
    number: Annotated[int, Field(gt=0)]


@dataclass
class Holder:
    value: Any = None
    positive: Positive | None = None


def back(value, kind=None):
    return Model(kind or type(value)).convert(value)


def orders(kind):
    offsets = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
    return st.builds(
        kind,
        id=st.uuids(),
        total=DECIMALS,
        at=st.datetimes(timezones=st.sampled_from([None, UTC]) | offsets),
        lines=st.lists(st.builds(Line, st.text(), st.integers()), max_size=2),
        status=st.sampled_from(Status),
        weight=st.none() | st.floats(allow_nan=False, allow_infinity=False),
    )


DECIMALS = st.decimals(allow_nan=False, allow_infinity=False)
PAID = st.builds(Card, st.text()) | st.builds(Cash, DECIMALS, DECIMALS)


def sales(earlier):
    return st.builds(
        Sale,
        st.none() | PAID | st.builds(Voucher, PAID),
        st.dictionaries(st.dates(), st.lists(PAID, max_size=2).map(tuple), max_size=2),
        st.tuples(st.integers(), PAID),
        st.none() | orders(OrderModel),
        st.none() | st.builds(Envelope, st.lists(PAID, max_size=2)),
        earlier,
        st.frozensets(st.timedeltas(), max_size=2),
        st.binary(),
        st.times(),
    )


@pytest.mark.parametrize("kind", KINDS)
@SEEDED
@given(data=st.data())
def test_an_order_comes_back_equal_also_as_another_kind(kind, data):
    value = data.draw(orders(kind))
    again = back(back(value, data.draw(st.sampled_from(KINDS))), kind)
    assert again == value
    assert (str(again.total), again.at.utcoffset()) == (str(value.total), value.at.utcoffset())


@SEEDED
@given(sales(st.lists(sales(st.just([])), max_size=1)))
def test_unions_and_mixed_libraries_come_back_equal(sale):
    assert back(sale) == sale


@pytest.mark.parametrize("kind", KINDS)
def test_on_the_wire_it_is_plain_json(kind):
    data, headers = encode_payload(order(kind))
    assert json.loads(data) == decode_payload(data, headers) == AS_JSON
    assert encode_payloads([order(kind)]) == ([data], headers)
    assert decode_payload(*encode_payload({"all": [order(kind)]})) == {"all": [AS_JSON]}
    assert back([order(kind)], list[kind]) == [order(kind)]
    for foreign in (data, b"\0\0\0\0\7" + data, json.dumps(AS_JSON | {"new": 1}).encode()):
        assert Model(kind).decode(foreign) == order(kind)
    least = {name: AS_JSON[name] for name in ("id", "total", "at")}
    assert back(least, kind) == order(kind, lines=[])


def test_aliases_are_written_and_read():
    value = Strict(day=date(2026, 1, 2), inner={"Written": [Aliased(Both=1, written=2, Read=3)]})
    written = decode_payload(*encode_payload(value))
    assert written["inner"] == {"Written": [{"Both": 1, "Written": 2, "read": 3}]}
    assert back(value) == value
    assert back({"Read": 4}, Aliased).read == 4


@pytest.mark.parametrize("kind", KINDS)
def test_what_does_not_fit_is_named(kind):
    for payload, said in [
        (MISFIT, NAMES_THE_FIELD),
        ({"id": AS_JSON["id"]}, "field `total`"),
        (AS_JSON | {"status": "lost"}, "field `status`"),
        (None, r"it is None, which deletes a key; type=Order\w* \| None accepts"),
        (b"\xff{", "JSON"),
        (b"", "JSON|truncated"),
        (b'{"x":' + b"[" * 10**6, "ecursion|truncated"),  # as deep as the stack allows
        ([1], "object"),
    ]:
        with pytest.raises(CorruptRecord, match=said):
            back(payload, kind)
    assert back(None, kind | None) is None


@dataclass
class Opened:
    id: int
    kind: Literal["opened"] = "opened"


@dataclass
class Closed:
    id: int
    kind: Literal["closed"] = "closed"

    def __post_init__(self):
        {1: ""}[self.id]


@pytest.mark.parametrize(
    ("payload", "kind", "said"),
    [
        ({"paid": {"amount": "x"}}, Sale, r"field `paid\.amount`: Invalid decimal"),
        ({"paid": None, "earlier": [{}]}, Sale, r"field `earlier\[0\]\.paid`: it is missing"),
        ({"paid": None, "order": MISFIT}, Sale, r"field `order\.lines\[0\]\.count`"),
        ({"paid": None, "pair": [1]}, Sale, "field `pair`: Expected 2 items"),
        ({"type": "Other", "paidBy": {"number": ""}}, Voucher, "field `type`"),
        ({"x\n": 1, "paidBy": {"number": ""}}, Voucher, r"field `x\\n`: it is unknown"),
        ({"positive": {"number": 0}}, Holder, r"field `positive\.number`"),
        ({"id": 1}, Opened | Closed, "Opened and Closed fit alike"),
        ({}, Aliased | pydantic.create_model("Twin", __base__=Aliased), "and Twin fit alike"),
        ({"id": 2}, Closed, "KeyError: 2"),
        (5, str, "of type int"),
    ],
)
def test_what_does_not_fit_a_composed_type_is_named(payload, kind, said):
    with pytest.raises(CorruptRecord, match=said):
        back(payload, kind)


def test_a_literal_tells_the_members_of_a_union_apart():
    both = [Opened(1), Closed(1), order(OrderModel), None]
    assert back(both, list[Opened | Closed | OrderModel | None]) == both
    assert [back("12", str), back(b"12", str), back("12", int)] == ["12", "12", 12]


@dataclass
class Derived:
    count: int
    twice: int = field(init=False)

    def __post_init__(self):
        self.twice = 2 * self.count


class Patch(msgspec.Struct):
    paid: Card | Cash | msgspec.UnsetType = msgspec.UNSET


def test_fields_may_be_left_out_if_the_class_needs_none():
    assert back({"count": 2}, Derived) == back(Derived(2)) == Derived(2)
    assert back([Patch(), Patch(Card("1"))], list[Patch]) == [Patch(), Patch(Card("1"))]


class Login(BaseModel):
    password: pydantic.SecretStr


class Constants(BaseModel):
    model_config = ConfigDict(ser_json_inf_nan="constants")
    value: float


def nested(depth):
    return Holder(nested(depth - 1) if depth else None)


def circle():
    holder = Holder()
    holder.value = holder
    return holder


@pytest.mark.parametrize(
    ("value", "said"),
    [
        *((order(kind, weight=float("nan")), r"payload\.weight is NaN") for kind in KINDS),
        (Constants(value=float("inf")), r"payload\.value is NaN or infinite"),
        ([Holder({"a": [float("inf")]})], r"Holder\.value\.a\[0\] is NaN"),
        (Login(password="x"), r"payload\.password is a secret"),
        (Holder(Login(password="x")), r"Login\.password is a secret"),
        (Holder([Path("a")]), r"payload\.value\[0\] cannot be written.*Path"),
        (Holder("\ud800"), r"payload\.value cannot be written"),
        (nested(70), "nested deeper"),
        (circle(), "cannot be written"),
        ([Message(payload=1)], r"give its \.payload"),
        (Order, "JSON cannot hold"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_model_that_would_be_changed_is_refused(value, said):
    with pytest.raises(UnsupportedPayload, match=said):
        encode_payload(value)


@dataclass
class WithPath:
    file: Path


@dataclass
class Undefined:
    other: Missing  # noqa: F821


@pytest.mark.parametrize(
    ("kind", "said"),
    [
        (WithPath, "field `file`: JSON cannot be read as Path"),
        (Undefined, "'Missing' is not defined. Define or import"),
        (pydantic.create_model("Late", other=("Missing", ...)), "'Missing' is not defined"),
        ("Order", "Give a dataclass"),
        (order(), "Give a dataclass"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_type_that_cannot_be_read_is_refused_at_once(kind, said):
    with pytest.raises(Misuse, match=said):
        Model(kind)


def test_pydantic_is_not_imported_for_other_models():
    program = (
        "import dataclasses, sys\n"
        "from aegis_cluster.wire.models.reading import Model\n"
        "A, B = (dataclasses.make_dataclass(name, [(name, int)]) for name in 'AB')\n"
        "assert Model(A | B).convert(B(1)) == B(1)\n"
        "assert 'pydantic' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[2])
