"""What the compiler reads behaves like the source, and has its lines."""

from __future__ import annotations

import ast
import sys
from types import ModuleType

import pytest

from tools.spell_out import spelled_out
from tools.wheel import ROOT, hot_modules, source_of

SOURCE = '''from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from aegis_cluster.ids import Member  # a comment


class Point(NamedTuple):
    x: object
    y: object = "none"


@dataclass(slots=True)
class Line:
    """A docstring."""

    start: Point
    width: int = 1
    marks: list[int] = field(default_factory=list)
    last: deque[int] = field(default_factory=lambda: deque(maxlen=2))


@dataclass(slots=True)
class Checked:
    size: int

    def __post_init__(self) -> None:
        self.size = abs(self.size)


@dataclass(frozen=True)
class Frozen:
    size: int


def made():
    first, second = Line(Point("ä", Point(1, (2 + 3)))), Line(width=2, start=Point(4))
    first.marks.append(5)
    long = Point(
        Member(6, "six"),  # a comment
        sum(map(len, ["ab", "c"]))
    )
    other = Point(*(7,), 8), Point(y=9, x=10), Line(long, 3, [11], deque([12]))
    return first, second, long, other, Checked(-13), Frozen(14)
'''


def made_by(source: str, monkeypatch: pytest.MonkeyPatch) -> str:
    module = ModuleType("example")
    monkeypatch.setitem(sys.modules, "example", module)
    exec(source, vars(module))
    return repr(module.made())


def test_the_same_objects_are_made(monkeypatch: pytest.MonkeyPatch) -> None:
    spelled = spelled_out(SOURCE, source_of)
    assert made_by(spelled, monkeypatch) == made_by(SOURCE, monkeypatch)
    assert spelled.count("def __init__") == 1
    assert spelled.count("_tuple_of(") == 4


@pytest.mark.slow
@pytest.mark.parametrize("path", hot_modules())
def test_functions_stay_on_their_lines(path: str) -> None:
    def functions(source: str) -> set[tuple[str, int]]:
        nodes = ast.walk(ast.parse(source))
        return {(node.name, node.lineno) for node in nodes if isinstance(node, ast.FunctionDef)}

    source = (ROOT / path).read_text()
    assert functions(source) <= functions(spelled_out(source, source_of))
