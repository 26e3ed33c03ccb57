"""What is concluded from a function's bytecode holds for every call of it."""

import functools
import operator

import pytest

from aegis_cluster.stream import StreamProcessor, Sum
from aegis_cluster.stream.common.bytecode import is_pure, keys_looked_up
from aegis_cluster.stream.runtime.needed_fields import needed_fields

SEEN = []
RATE = 2


def with_statements(order):
    total = order["price"] * order["count"]
    if order.get("is_free", False):
        return 0
    return total


def rebound(order):
    order = order["inner"]
    return order["price"]


def changed(order):
    order["seen"] = True


def counted(order):
    global RATE
    RATE += 0
    return order["n"]


@pytest.mark.parametrize(
    ("function", "keys"),
    [
        (lambda v: 1, set()),
        (lambda v: v["a"] > 1 and v["b"]["c"], {"a", "b"}),
        (lambda v: {"x": v.get("a"), "y": max(v.get("b", 0), v["c"])}, {"a", "b", "c"}),
        (with_statements, {"price", "count", "is_free"}),
    ],
)
def test_keys_that_are_looked_up_are_found(function, keys):
    assert keys_looked_up(function) == keys


@pytest.mark.parametrize(
    "function",
    [
        lambda v: v,
        lambda v: v | {"a": v["a"]},
        lambda v: v and v["a"],
        lambda v: "a" in v,
        lambda v: v["a" if RATE else "b"],
        lambda v: v["a" * RATE],
        lambda v: v.get("a" * RATE),
        lambda v: v.get("a", v),
        lambda v: map(v.get, "a"),
        lambda v: v.pop("a"),
        lambda v: [v[name] for name in "ab"],
        lambda v: lambda: v["a"],
        lambda v: f"{v}",
        lambda v: locals(),
        lambda *values: values[0]["a"],
        rebound,
        changed,
        operator.itemgetter("a"),
        functools.partial(with_statements),
    ],
)
def test_any_other_use_needs_the_whole_value(function):
    assert keys_looked_up(function) is None


@pytest.mark.parametrize(
    ("function", "pure"),
    [
        (lambda v: v["a"] * RATE if v.b else -1, True),
        (lambda v: max(v.get("a"), 0), True),
        (with_statements, True),
        (lambda v: SEEN.append(v) or 1, False),
        (lambda v: v.pop("a"), False),
        (lambda v: with_statements(v), False),
        (lambda v, call=print: call(v), False),
        (changed, False),
        (counted, False),
        (operator.itemgetter("a"), False),
    ],
)
def test_a_function_is_pure_only_if_it_can_change_nothing(function, pure):
    assert is_pure(function) is pure


@pytest.mark.parametrize(
    ("build", "fields"),
    [
        (lambda s: s.filter(lambda v: v["a"]).map(lambda v: v["b"]).sink("out"), {"a", "b"}),
        (lambda s: s.map(lambda k, v: k + v["b"], with_key=True).sink("out"), {"b"}),
        (lambda s: s.flat_map(lambda v: v["lines"]).sink("out"), {"lines"}),
        (lambda s: s.window("1m", grace=0).aggregate(Sum(lambda v: v["n"])).sink("out"), {"n"}),
        (lambda s: s.filter(lambda v: v["a"]).sink("out"), None),
        (lambda s: s.map(lambda r: 1, with_record=True).sink("out"), None),
        # A later version of the program may need more of what a repartition topic has.
        (lambda s: s.key_by("a").window("1m", grace=0).aggregate(Sum("n")).sink("out"), None),
    ],
)
def test_a_source_decodes_the_fields_that_its_functions_see(build, fields):
    app = StreamProcessor(None, "app")
    build(app.source("in"))
    assert needed_fields(app.topology).get("in") == fields
