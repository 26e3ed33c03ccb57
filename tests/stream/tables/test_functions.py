"""The digest of a live table's functions changes with what they compute, and with nothing else."""

from __future__ import annotations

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
    [("# a comment", "\n\n"), (", []\n", ", [1]\n"), ('"a", "b", "c"', '"c", "b", "a"')],
)
def test_comments_lines_and_variables_do_not_count(old, new):
    assert old in PROGRAM
    assert digests(PROGRAM.replace(old, new)) == digests(PROGRAM)
