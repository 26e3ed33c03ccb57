"""A tie excuses only the rows that a query may return in each other's place."""

from __future__ import annotations

import asyncio
from itertools import cycle

import pytest

from aegis_cluster.stream.views.verify.comparison import RowComparison
from aegis_cluster.stream.views.verify.ties import beyond_ties


def unexplained(view, answers):
    """Return the missing and the extra rows. Each letter is a row."""
    shuffled = cycle(answers)

    def rows(letters):
        return [(letter,) for letter in letters]

    async def answer():
        return rows(next(shuffled))

    comparison = RowComparison(["VARCHAR"])
    difference = comparison.difference(rows(answers[0]), rows(view))
    left = asyncio.run(beyond_ties(difference, comparison, answer))
    return tuple("".join(letter for (letter,) in side) for side in left)


@pytest.mark.parametrize(
    ("view", "missing", "extra"),
    [("ac", "", ""), ("c", "a", ""), ("acx", "", "x"), ("cx", "a", "x"), ("b", "a", "")],
)
def test_a_lost_or_a_wrong_row_is_reported_beside_a_tie(view, missing, extra):
    assert unexplained(view, ["ab", "ac"]) == (missing, extra)


@pytest.mark.parametrize(
    ("view", "answers"),
    [("z", ["a", "b"]), ("BC", ["AB", "AC"]), ("zBC", ["aAB", "bAC"] * 20 + ["aBC"])],
    ids=["one of many", "all but one", "both"],
)
def test_a_large_tie_needs_no_answer_that_equals_the_view(view, answers):
    assert unexplained(view, answers) == ("", "")


@pytest.mark.parametrize(
    ("wanted", "reordered", "wrong"),
    [
        ("ann,bob", "bob,ann", "ann,bub"),
        ("1,2", "2,1", "2,1,1"),
        (
            '[{"a": 1, "b": 2}, {"a": 3}]',
            '[{"a": 3}, {"a": 1, "b": 2}]',
            '[{"a": 1}, {"a": 3, "b": 2}]',
        ),
        (
            '{"all": "x,y", "n": [12, 3]}',
            '{"all": "y,x", "n": [3, 12]}',
            '{"all": "x,y", "n": [1, 23]}',
        ),
    ],
)
def test_a_list_without_an_order_may_be_reordered_but_not_changed(wanted, reordered, wrong):
    comparison = RowComparison(["VARCHAR", "VARCHAR"])
    comparison.unordered = {0}
    row = (wanted, wanted)
    assert not comparison.difference([row], [(reordered, wanted)])
    for other in ((wrong, wanted), (wanted, reordered), (None, wanted)):
        assert comparison.difference([row], [other]) == ([row], [other])
