"""Arrow's parser gives the columns that plain Python gives, or leaves the payloads to it."""

import itertools
import json
import random
from concurrent.futures import Future

import pytest

from aegis_cluster.query.fields import Fields
from aegis_cluster.query.parser import Parser, in_threads
from aegis_cluster.query.remarks import NulledValues
from aegis_cluster.query.rows import BinaryColumn
from aegis_cluster.query.wanted import WantedColumns
from tests.query.test_sql import some_value

USUAL = [b"null", b"true", b"7", b"0.5", b'"a"', b"[]", b"[0.5]", b'{"x":0.5}', b'[{"x":null}]']
ODD = [
    *b"1.0 1e2 1e400 1e-400 01 0x1 +1 1. NaN -Infinity Inf -NaN tru {} [null] [[]] [{}]".split(),
    *rb'"7" "true" "NaN" "" "2026-01-31" "\ud800" "\udc00" "\ud83d\ude00" "\u0000"'.split(),
    *(b"%d" % n for n in (2**53 + 1, -(2**53) - 1, 2**63 - 1, 2**63, -(2**63) - 1)),
    *b'[9007199254740993] {"x":9007199254740993} {"y":1} [{"y":1}] [{"x":"a"}]'.split(),
    *b'1,"n":2 null,"n":2 1,"n":null 1,"m":2 1,"m":{"n":3} 1,"m":[{"n":3}] 1,'.split(),
    *b'1}{"n":2 1}{"n":2}\0{ 1}\0{ 1}null{ 1}[]{ 1}7{ 1,"m":[{ 1,"m":"'.split(),
    b'"\xff"',
    b"0.1234567890123456789",
    b"[null,null,0.5]",
    b"[" * 100_000 + b"]" * 100_000,
]


def is_parsed(known, payloads, misses_none, declared=None):
    fields, values = Fields(WantedColumns(frozenset("n"), misses_none)), BinaryColumn.of(payloads)
    fields.declare([{"n": declared}])
    fields.learn(BinaryColumn.of(known), NulledValues(), all_fields=True)
    version, quick = fields.version, fields.parser.columns(values)
    if quick is not None:
        plain = fields.columns(["n"], fields.learn(values, NulledValues()), NulledValues())["n"]
        assert (quick["n"].type, fields.version) == (plain.type, version)
        shown = (repr((a.cast("string") if declared else a).tolist()) for a in (quick["n"], plain))
        assert len(set(shown)) == 1
    return quick is not None


@pytest.mark.parametrize("misses_none", [False, True])
@pytest.mark.parametrize("usual", USUAL)
def test_an_odd_value_among_usual_ones(usual, misses_none):
    known = b'{"n":%b,"other":1}' % usual
    assert is_parsed([known], [known, b"{}", b'{\n"\\u006e": %b}' % usual], misses_none)
    for value in USUAL + ODD:
        odd = b'{"n":%b}' % value
        for payloads in ([odd], [odd, known], [known, odd], [known, odd, known]):
            is_parsed([known], payloads, misses_none)


@pytest.mark.parametrize(("opening", "closing"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_a_deep_value_that_is_passed_over_does_not_end_the_process(opening, closing):
    values = BinaryColumn.of([b'{"m":%b1%b,"n":2}' % (opening * 10**6, closing * 10**6)])
    ((_, found),) = in_threads(Parser({"n": int}, ["n"], misses_none=False).columns, [values])
    assert found is None or found["n"].to_pylist() == [2]


@pytest.mark.parametrize(
    ("declared", "values"),
    [
        ("decimal", ["19.50", "-0.5", "1.500", "1e1", "1" * 37, "NaN", "", "1.5\n", 1.5]),
        ("date", ["2026-01-31", "2026-02-30", "infinity", "0044-03-15 BC", "20260131"]),
        (
            "timestamp",
            [
                f"2026-01-31T{rest}"
                for rest in (
                    "12:00:00Z",
                    "12:00:00.5-03:30",
                    "12:00:00",
                    "24:00:00Z",
                    "23:59:60Z",
                    "12:00:00.1234567Z",
                )
            ],
        ),
        ("integer", [1, 1.0, 1.5, "7", 2**63, True]),
    ],
)
def test_values_of_a_declared_type(declared, values):
    payloads = [json.dumps({"n": value}).encode() for value in values]
    parsed = [is_parsed([a], [a, b], False, declared) for a in payloads for b in payloads]
    assert parsed[0]


def test_any_values():
    chance, parsed = random.Random(1), 0
    for _ in range(1_000):
        objects = [{name: some_value(chance) for name in "nm"} for _ in range(2)]
        payloads = [json.dumps(each).encode() for each in objects]
        parsed += is_parsed(payloads[: chance.choice([1, 2])], payloads, chance.random() < 0.3)
    assert parsed > 100


def test_threads_keep_the_order_and_take_few_items_in_advance():
    numbers = itertools.count()
    results = itertools.islice(in_threads(str, numbers), 100)
    assert list(results) == [(n, str(n)) for n in range(100)]
    assert next(numbers) < 110


@pytest.mark.parametrize(("is_done", "taken"), [(True, 1), (False, 7)])
def test_items_are_taken_in_advance_only_while_the_first_is_not_done(monkeypatch, is_done, taken):
    monkeypatch.setattr(Future, "done", lambda _: is_done)
    numbers = itertools.count()
    assert (next(in_threads(str, numbers)), next(numbers)) == ((0, "0"), taken)
