"""The digest of a live table's functions changes with what they compute, and with nothing else."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from aegis_cluster.stream import StreamProcessor, changes
from aegis_cluster.stream.deployments.deployment import stored_steps

PROGRAM = """
from functools import partial
from aegis_cluster.stream import Aggregator, Sum

RATES, KINDS, calls = {"eur": 2}, {"a", "b", "c"}, []

def rate(row):
    calls.append(row)  # a comment
    return RATES[row["currency"]] if row else rate({})

fee, count = 5, 0

class Rules:
    LIMIT = 9
    @staticmethod
    def allows(row, *, strictly=True):
        global count
        count += 1
        return strictly and row["fee"] < fee

def above(least):
    return lambda row: row["total"] > least and row["kind"] in KINDS

def scaled(row, by):
    return row | {"total": row["total"] * by}

class Odd(Aggregator):
    def __init__(self, divisor):
        self.divisor = divisor
    def initial(self):
        return 0
    def add(self, state, row):
        return state + row["total"] % self.divisor

rows = orders.filter(above(100)).map(partial(scaled, by=3))
rows = rows.filter(lambda row: Rules.allows(row) and row["items"] < Rules.LIMIT)
rows = rows.join(users, lambda order, user: user | order, on=lambda row: row["buyer"])
parts = {"sum": Sum(lambda row: row["total"] * rate(row)), "odd": Odd(7), "tax": Sum("tax")}
rows.group_by(lambda row: row["city"].lower()).aggregate(parts).sink("out")
"""


def digests(program):
    app = StreamProcessor(None, "app")
    tables = {name: app.table(changes("shop", name)) for name in ("orders", "users")}
    exec(program, {"__name__": "report", **tables})
    return [step.digest for step in stored_steps(app.topology)]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("> least", ">= least"),
        ("above(100)", "above(101)"),
        ('"eur": 2', '"eur": 3'),
        ('"c"}', '"d"}'),
        ('"currency"', '"money"'),
        ("by=3", "by=4"),
        ("= 5, 0", "= 6, 0"),
        ("LIMIT = 9", "LIMIT = 8"),
        ("strictly=True", "strictly=False"),
        ("< fee", "> fee"),
        ("user | order", "order | user"),
        ('"buyer"', '"seller"'),
        ("lower", "upper"),
        ("Odd(7)", "Odd(5)"),
        ("state + row", "state - row"),
        ('Sum("tax")', 'Sum("fee")'),
    ],
)
def test_an_edit_is_noticed(old, new):
    assert digests(PROGRAM.replace(old, new)) != digests(PROGRAM)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("# a comment", "\n\n"),
        ("= 5, 0", "= 5, 7"),
        (", []\n", ", [1]\n"),
        ('"a", "b", "c"', '"c", "b", "a"'),
    ],
)
def test_comments_lines_and_variables_do_not_count(old, new):
    assert old in PROGRAM
    assert digests(PROGRAM.replace(old, new)) == digests(PROGRAM)


@pytest.mark.parametrize(
    ("file", "is_noticed"), [("/app/rules.py", True), ("/site-packages/rules.py", False)]
)
@pytest.mark.parametrize("call", ["rules.allows", "allows"])
def test_other_modules_count_unless_they_are_libraries(monkeypatch, call, file, is_noticed):
    def digests_with(least):
        monkeypatch.setitem(sys.modules, "rules", module := ModuleType("rules"))
        exec(f"__file__ = {file!r}; allows = lambda row: row['total'] > {least}", vars(module))
        imports = "import rules; from rules import allows"
        return digests(f"{imports}; orders.filter(lambda row: {call}(row)).sink('out')")

    assert (digests_with(1) != digests_with(2)) == is_noticed
