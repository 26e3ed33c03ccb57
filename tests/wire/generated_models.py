"""Classes of models and their values, generated from a seed. Many would not come back equal."""

import dataclasses
import enum
import itertools
from collections import OrderedDict
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, Optional, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from pydantic import AfterValidator, Field, PlainSerializer
from pydantic.alias_generators import to_camel

DATACLASS, STRUCT, PYDANTIC = LIBRARIES = ("dataclass", "struct", "pydantic")
BERLIN = ZoneInfo("Europe/Berlin")
_numbers = itertools.count()


class Text(str):
    pass


class Moment(datetime):
    pass


Colour = enum.Enum("Colour", {"RED": "red", "BLUE": "blue"})
Size = enum.StrEnum("Size", ["S", "M"])
Level = enum.IntEnum("Level", ["LOW", "HIGH"])
Rights = enum.Flag("Rights", ["READ", "WRITE"])
Odd = enum.Enum("Odd", {"NOTHING": None, "PAIR": (1, 2)})


class Open(enum.Enum):
    KNOWN = "known"

    @classmethod
    def _missing_(cls, value):
        member = object.__new__(cls)
        member._name_, member._value_ = "OTHER", value
        return member


USUAL = {
    str: ["", "a", " Padded ", "ä€😀", "null", "NaN", "**********", "1.5", "2026-01-01"],
    int: [0, 1, -1, 7, 2**53 + 1, -(2**62)],
    float: [0.0, -0.0, 1.0, 0.1, 5e-324, 1e22, 1.7976931348623157e308, 3],
    bool: [True, False],
    Decimal: [Decimal("1.50"), Decimal("-0"), Decimal("1E+400"), Decimal("0.123456789" * 1)],
    UUID: [UUID(int=5), UUID(int=2**127, version=4)],
    datetime: [
        datetime(2026, 1, 1, 12, tzinfo=UTC),
        datetime(1, 1, 1, 0, 0, 0, 1000),  # noqa: DTZ001 - naive times are values too
        datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=-3, minutes=-30))),
        datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN),
        datetime(2026, 3, 29, 2, 30, tzinfo=BERLIN),
    ],
    date: [date.min, date(2026, 1, 1)],
    time: [time(0), time(23, 59, 59, 5, UTC), time(1, tzinfo=timezone(timedelta(hours=2)))],
    timedelta: [timedelta(0), timedelta(-1, 5, 3), timedelta(400), timedelta.max],
    bytes: [b"", b"abc", b"\xff\xfe"],
    **{kind: list(kind) for kind in (Colour, Size, Level, Rights, Odd, Open)},
}
UNUSUAL = {
    str: ["\ud800", "ä\udc00", Text("a"), Size.S],
    int: [2**63, 2**1100, 10**5000, True, Level.LOW],
    float: [float("nan"), float("inf"), 2**53 + 1],
    bool: [1],
    Decimal: [Decimal("NaN"), Decimal("sNaN"), Decimal("-Infinity"), 0.1],
    UUID: [str(UUID(int=5))],
    datetime: [
        datetime(1850, 1, 1, tzinfo=BERLIN),
        datetime(2026, 1, 1, tzinfo=timezone(timedelta(microseconds=1))),
        Moment(2026, 1, 1),
    ],
    date: [datetime(2026, 1, 1, 12, tzinfo=UTC)],
    time: [time(1, tzinfo=BERLIN), time(1, tzinfo=timezone(timedelta(seconds=1)))],
    Rights: [Rights.READ | Rights.WRITE],
    Open: [Open("other")],
}
ANYTHING = [None, (1,), {1}, {1: 2}, OrderedDict(a=1), *itertools.chain(*UNUSUAL.values())]
ANYTHING += itertools.chain(*USUAL.values())


class Declared(NamedTuple):
    """make: gives a value for the type, which is sometimes of another one."""

    kind: Any
    make: Any


def some_json(rng, depth=0, scalars=(str, int, float, bool)):
    choice = rng.randrange(7 if depth < 3 else 4)
    if choice == 4:
        return [some_json(rng, depth + 1, scalars) for _ in range(rng.randrange(4))]
    if choice > 4:
        keys = rng.choices(("a", "b", "0", "{", "ä", "\ud800", 1), (30, 30, 9, 9, 9, 1, 1), k=3)
        return {key: some_json(rng, depth + 1, scalars) for key in keys[: rng.randrange(4)]}
    return _scalar(rng, rng.choice(scalars)) if choice else None


def _scalar(rng, kind):
    if rng.random() < 0.02:
        return rng.choice(ANYTHING)
    return rng.choice((rng.random() < 0.15 and UNUSUAL.get(kind)) or USUAL[kind])


def _annotated(rng, library):
    limit = Field if library == PYDANTIC else msgspec.Meta
    choices = [
        (int, limit(gt=0)),
        (int, limit(ge=0, le=1)),
        (int, limit(multiple_of=7)),
        (float, limit(lt=1)),
        (str, limit(min_length=1, max_length=3)),
        (str, limit(pattern="^a")),
    ]
    if library != PYDANTIC:
        return rng.choice([*choices, (datetime, limit(tz=True)), (time, limit(tz=False))])
    return rng.choice(
        [
            *choices,
            (Decimal, Field(max_digits=4, decimal_places=2)),
            (datetime, pydantic.AwareDatetime),
            (UUID, pydantic.types.UuidVersion(4)),
            (str, pydantic.StringConstraints(to_lower=True)),
            (int, AfterValidator(lambda number: number + 1)),
            (int, PlainSerializer(lambda number: 0)),
            (float, pydantic.Strict()),
        ]
    )


def some_type(rng, library, depth):
    def inner():
        return some_type(rng, library, depth + 1)

    def several(item):
        return [item.make() for _ in range(rng.randrange(3))]

    match rng.randrange(18 if depth < 3 else 8):
        case 5:
            kind, note = _annotated(rng, library)
            return Declared(Annotated[kind, note], lambda: _scalar(rng, kind))
        case 6:
            values = rng.choice(
                [("a", "b"), (1, None), (True,), (1, "1"), (Size.S,), (Colour.RED,)]
            )
            others = ("c", 1, True, 1.0, Size.M)
            return Declared(Literal[values], lambda: rng.choice(values * 5 + others))
        case 7:
            return Declared(Any, lambda: some_json(rng))
        case 8:
            item = inner()
            return Declared(Optional[item.kind], lambda: rng.choice((None, item.make())))  # noqa: UP045
        case 9 | 10:
            members = inner(), inner()
            kind = Union[tuple(member.kind for member in members)]  # noqa: UP007
            return Declared(kind, lambda: rng.choice(members).make())
        case 11:
            item = inner()
            limit = (Field if library == PYDANTIC else msgspec.Meta)(max_length=1)
            kind = rng.choice((list[item.kind], Annotated[list[item.kind], limit]))
            return Declared(kind, lambda: rng.choice([list] * 9 + [tuple])(several(item)))
        case 12:
            first, second = inner(), inner()
            if rng.random() < 0.5:
                return Declared(tuple[first.kind, ...], lambda: tuple(several(first)))
            return Declared(
                tuple[first.kind, second.kind],
                lambda: (first.make(), second.make())[: rng.choice((1, 2, 2, 2))],
            )
        case 13:
            item, kind = some_type(rng, library, 3), rng.choice((set, frozenset))
            return Declared(kind[item.kind], lambda: kind(filter(_has_hash, several(item))))
        case 14 | 15:
            key = rng.choice((_of_scalar(rng, str), some_type(rng, library, 3)))
            item = inner()
            return Declared(
                dict[key.kind, item.kind],
                lambda: {one: item.make() for one in filter(_has_hash, several(key))},
            )
        case 16:
            others = (DATACLASS, PYDANTIC) if library == PYDANTIC else LIBRARIES
            return some_model(rng, rng.choice((library, library, *others)), depth + 1)
        case 17:
            members = [some_model(rng, library, depth + 1, tag) for tag in "ab"]
            kind = members[0].kind | members[1].kind
            if library == PYDANTIC:
                kind = Annotated[kind, Field(discriminator="tag")]
            return Declared(kind, lambda: rng.choice(members).make())
    return _of_scalar(rng, rng.choice(list(USUAL)))


def _of_scalar(rng, kind):
    return Declared(kind, lambda: _scalar(rng, kind))


def _has_hash(value):
    try:
        hash(value)
    except TypeError:
        return False
    return True


def _forget(model):
    object.__setattr__(model, "first_one", None)


def _dataclass(rng, name, fields, tag):
    hooks = [{"__post_init__": _forget}, {"first_one": property(lambda _: 1, lambda *_: None)}]
    return dataclasses.make_dataclass(
        name,
        fields.items(),
        namespace={"__module__": __name__} | rng.choice([{}] * 14 + hooks),
        **rng.choice([{}, {}, {"frozen": True}, {"slots": True}, {"eq": False}]),
    )


def _struct(rng, name, fields, tag):
    def forget(model):
        msgspec.structs.force_setattr(model, "first_one", None)

    options = [{}, {"rename": "camel"}, {"array_like": True}, {"frozen": True}, {"dict": True}]
    namespace = rng.choice([{}] * 9 + [{"__post_init__": forget}])
    return msgspec.defstruct(
        name, fields.items(), module=__name__, namespace=namespace, tag=tag, **rng.choice(options)
    )


def _pydantic(rng, name, fields, tag):
    first = rng.choice(
        [{}] * 12
        + [{"alias": "other"}, {"alias": "second"}, {"serialization_alias": "other"}]
        + [{"validation_alias": "other"}, {"exclude": True}, {"default": None}]
    )
    config = rng.choice(
        [{}] * 6
        + [{"extra": "allow"}, {"extra": "forbid"}, {"strict": True}, {"frozen": True}]
        + [{"alias_generator": to_camel, "populate_by_name": True}, {"use_enum_values": True}]
        + [{"str_strip_whitespace": True}, {"str_max_length": 1}, {"allow_inf_nan": False}]
    )
    specs = {key: (kind, ...) for key, kind in fields.items()}
    specs["first_one"] = fields["first_one"], Field(**first)
    validators = {
        "check": pydantic.model_validator(mode="after")(lambda self: _forget(self) or self)
    }
    return pydantic.create_model(
        name,
        __config__=config,
        __module__=__name__,
        __validators__=rng.choice([{}] * 14 + [validators]),
        **specs,
    )


def some_model(rng, library, depth=0, tag=None):
    """Raises what a library raises for a class that it does not take."""
    names = ("first_one", "second", "third")[: rng.choice((1, 1, 2, 3))]
    types = {name: some_type(rng, library, depth) for name in names}
    if tag and library != STRUCT:
        types["tag"] = Declared(Literal[tag], lambda: tag)
    define = {DATACLASS: _dataclass, STRUCT: _struct, PYDANTIC: _pydantic}[library]
    fields = {name: declared.kind for name, declared in types.items()}
    kind = define(rng, f"Model{next(_numbers)}", fields, tag)
    subclass = type(kind)("Derived", (kind,), {"__module__": __name__}) if depth else kind

    def make():
        values = {name: declared.make() for name, declared in types.items()}
        return _instance(rng, subclass if rng.random() < 0.05 else kind, values)

    return Declared(kind, make)


def _instance(rng, kind, values):
    """Set the fields as a program does that changes a model later, without any validation."""
    if issubclass(kind, msgspec.Struct):
        model = kind(**values)
        for name, value in values.items():
            msgspec.structs.force_setattr(model, name, value)
    else:
        model = kind.model_construct() if hasattr(kind, "model_construct") else object.__new__(kind)
        for name, value in list(values.items())[rng.random() < 0.02 :]:
            object.__setattr__(model, name, value)
    if hasattr(model, "model_fields_set") and rng.random() < 0.9:
        model.model_fields_set.update(values)
    if hasattr(model, "__dict__") and rng.random() < 0.05:
        extras = getattr(model, "__pydantic_extra__", None)
        (vars(model) if extras is None else extras)["added"] = Decimal(1)
    return model
