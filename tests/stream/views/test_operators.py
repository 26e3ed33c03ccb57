"""Each operator equals its query while its inputs change between empty, nulls and duplicates."""

from __future__ import annotations

from itertools import combinations, product, zip_longest

import pytest

from tests.stream.views.queries import TABLES
from tests.stream.views.test_results import follow

pytestmark = pytest.mark.slow

CONTENTS = [(), (None,), (1,), (1, 1, None, None)]
"""The values of a table's rows. All columns but the id have the same value."""

OF_ONE_TABLE = [
    "SELECT x FROM shop.a WHERE k = 1 OR k IS NULL",
    "SELECT DISTINCT k FROM shop.a",
    "SELECT count(*), count(x), sum(x), avg(x) FROM shop.a",
    "SELECT min(x), max(x), count(DISTINCT x) FROM shop.a",
    "SELECT k, count(x), sum(x), min(x), count(DISTINCT x) FROM shop.a GROUP BY k",
    "SELECT k FROM shop.a GROUP BY k HAVING count(*) > 1",
    "SELECT k, row_number() OVER (PARTITION BY k ORDER BY id) FROM shop.a",
    "SELECT k FROM shop.a ORDER BY k LIMIT 3",
    "SELECT l.k, r.x FROM shop.a l LEFT JOIN shop.a r ON l.k = r.k",
]
OF_TWO_TABLES = [
    *(
        f"SELECT x, y FROM shop.a {kind} JOIN shop.b ON a.k = b.k"
        for kind in ("INNER", "LEFT", "RIGHT", "FULL")
    ),
    "SELECT x, y FROM shop.a CROSS JOIN shop.b",
    "SELECT x, k IN (SELECT y FROM shop.b) FROM shop.a",
    "SELECT x FROM shop.a WHERE k NOT IN (SELECT y FROM shop.b)",
    "SELECT x FROM shop.a WHERE NOT EXISTS (FROM shop.b WHERE y = x)",
    "SELECT x, (SELECT count(*) FROM shop.b WHERE y = x) FROM shop.a",
    *(
        f"SELECT x FROM shop.a {operator}{duplicates} SELECT y FROM shop.b"
        for operator, duplicates in product(("UNION", "INTERSECT", "EXCEPT"), ("", " ALL"))
    ),
]


def commits_through(states):
    """Yield the changes that give the tables a and b one content after another."""
    before = {"a": (), "b": ()}
    for state in states:
        changes = []
        for name, values in zip(before, state, strict=False):
            rows = [
                dict.fromkeys(TABLES[name], value) | {"id": n} for n, value in enumerate(values)
            ]
            pairs = enumerate(zip_longest(before[name], rows))
            changes += [(name, number, new) for number, (old, new) in pairs if old != new]
            before[name] = rows
        yield changes


@pytest.mark.parametrize("query", OF_ONE_TABLE)
def test_every_change_from_one_content_to_another(query):
    states = [
        (values,) for first, other in combinations(CONTENTS, 2) for values in (first, other, first)
    ]
    follow(query, script=commits_through(states))


@pytest.mark.parametrize("query", OF_TWO_TABLES)
def test_every_pair_of_contents(query):
    pairs = [*product(CONTENTS, repeat=2)]
    # First b grows beside each content of a, and then a shrinks beside each content of b.
    follow(query, script=commits_through(pairs + [pair[::-1] for pair in reversed(pairs)]))
