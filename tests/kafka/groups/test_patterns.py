"""Expressions match what Python's own matcher matches, and none takes exponential time."""

from __future__ import annotations

import random
import re

import pytest

from aegis_cluster.kafka.groups.patterns import Pattern

ATOMS = ["a", "b", "-", ".", r"\.", r"\d", r"\W", "[a-c]", "[^a1]", "[^b]", "(?i:A)", ""]
ANCHORS = ["^", "$", r"\b"]
REPEATS = ["*", "+", "?", "*?", "{2}", "{1,3}", "{2,}"]


def expression(rng: random.Random, depth: int) -> str:
    if depth == 0:
        return rng.choice(ATOMS + ANCHORS)
    first, other = expression(rng, depth - 1), expression(rng, rng.randrange(depth))
    return rng.choice([first + other, f"({first}|{other})", f"(?:{first}){rng.choice(REPEATS)}"])


def test_expressions_match_whole_names_as_python_does():
    rng, matched = random.Random(1), 0
    for _ in range(1_000):
        text = expression(rng, 3)
        pattern = Pattern(text)
        for _ in range(20):
            name = "".join(rng.choices("ab1-.", k=rng.randint(1, 4)))
            assert pattern.matches(name) == bool(re.fullmatch(text, name)), (text, name)
            matched += pattern.matches(name)
    assert matched > 500


def test_an_expression_that_would_backtrack_for_ever_is_answered():
    assert not Pattern("(a+)+b").matches("a" * 249)


def test_the_spellings_of_re2_work():
    assert Pattern(r"(^logs-[[:digit:]]+\z)|(^other)").matches("logs-12")


@pytest.mark.parametrize(
    "text", ["(", r"(a)\1", "(?=a)a", "((a{99}){99}){99}", "(){99999999}", "(" * 500 + ")" * 500]
)
def test_an_expression_that_cannot_be_used_is_refused(text):
    with pytest.raises(ValueError, match=r"\w"):
        Pattern(text)
