"""Spells out what Python generates at run time, so that mypyc can compile it, too.

The idea: the `__init__` of a dataclass and the `__new__` of a named tuple are made at import, so
compiled code would enter the interpreter for each such object. The compiler gets a copy of the
source in which they are written out.

The rules it protects: the copy behaves like the source, and every line keeps its number, so that
tracebacks fit the source. Whatever is unusual stays as it is.
"""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

FUTURE: Final = "from __future__ import annotations"
NEW_TUPLE: Final = "; import typing; _tuple_of: typing.Final = tuple.__new__"
PLAIN_OPTIONS: Final = {"slots", "eq"}
"""The options of a dataclass that don't change its `__init__`."""
UNUSUAL: Final = re.compile(r"__(post_)?init__|ClassVar|InitVar|KW_ONLY|\bfield\((?!default_fac)")


class Edit(NamedTuple):
    """Text that replaces some bytes of a line. Lines are counted from 1."""

    line: int
    start: int
    end: int
    text: str


def spelled_out(source: str, source_of: Callable[[str], str]) -> str:
    """Return what the compiler should read. source_of: that of a module, "" if it is not ours."""
    tree = ast.parse(source)
    lines = [line.encode() for line in source.split("\n")] + [b""]
    edits = [*_initializers(tree, lines), *_tuples(tree, source_of)]
    for line, start, end, text in sorted(edits, reverse=True):
        lines[line - 1] = lines[line - 1][:start] + text.encode() + lines[line - 1][end:]
    source = b"\n".join(lines).decode().replace(FUTURE, FUTURE + NEW_TUPLE, 1)
    # mypyc makes a loop of a generator in `sum`, and calls the function directly.
    source = re.sub(r"\bsum\(map\((\w+), ([\w.]+)\)\)", r"sum(\1(_one) for _one in \2)", source)
    # A compiled dataclass needs the types of its fields. Our modules never import in a circle.
    return source.replace("\nif TYPE_CHECKING:\n", "\nif True:\n")


def _classes(tree: ast.Module) -> list[ast.ClassDef]:
    return [node for node in tree.body if isinstance(node, ast.ClassDef)]


def _fields(kind: ast.ClassDef) -> list[ast.AnnAssign]:
    return [node for node in kind.body if isinstance(node, ast.AnnAssign)]


# ---- dataclasses


def _initializers(tree: ast.Module, lines: list[bytes]) -> Iterator[Edit]:
    """Write each `__init__` into the empty line after its class."""
    for kind in filter(_is_plain_dataclass, _classes(tree)):
        after = (kind.end_lineno or 0) + 1
        if not lines[after - 1]:
            parameters, steps = zip(*map(_parameter, _fields(kind)), strict=True)
            head = f"def __init__(self, {', '.join(parameters)}) -> None"
            yield Edit(after, 0, 0, f"    {head}: {'; '.join(steps)}")


def _is_plain_dataclass(kind: ast.ClassDef) -> bool:
    match kind.decorator_list:
        case [ast.Call(ast.Name("dataclass"), [], options)] if _fields(kind) and not kind.bases:
            is_plain = {one.arg for one in options} <= PLAIN_OPTIONS
            return is_plain and not UNUSUAL.search(ast.unparse(kind))
    return False


def _parameter(field: ast.AnnAssign) -> tuple[str, str]:
    """Return the parameter for a field, and the statement that stores it."""
    name, kind = ast.unparse(field.target), ast.unparse(field.annotation)
    match field.value:
        case None:
            return f"{name}: {kind}", f"self.{name} = {name}"
        case ast.Call(ast.Name("field"), [], [ast.keyword("default_factory", factory), *_]):
            made = factory.body if isinstance(factory, ast.Lambda) else ast.Call(factory, [], [])
            step = f"self.{name} = {ast.unparse(made)} if {name} is None else {name}"
            return f"{name}: {kind} | None = None", step
        case default:
            return f"{name}: {kind} = {ast.unparse(default)}", f"self.{name} = {name}"


# ---- named tuples


def _tuples(tree: ast.Module, source_of: Callable[[str], str]) -> Iterator[Edit]:
    """Replace `Point(x, y)` by `tuple.__new__(Point, (x, y))`, if all fields are given.

    The class gets a `Final` name where it is defined or imported, so that it is not looked up.
    """
    counts = _field_counts(tree)
    for kind in _classes(tree):
        if kind.name in counts:
            yield Edit((kind.end_lineno or 0) + 1, 0, 0, _final(kind.name))
    for node in tree.body:
        if isinstance(node, ast.ImportFrom) and node.module:
            there = _field_counts(ast.parse(source_of(node.module)))
            for name in [one.name for one in node.names if one.name in there and not one.asname]:
                counts[name] = there[name]
                yield _after(node, f"; {_final(name)}")
    for call in ast.walk(tree):
        match call:
            case ast.Call(ast.Name(name), [_, _, *_] as given, []) if name in counts:
                if [isinstance(one, ast.Starred) for one in given] == [False] * counts[name]:
                    start, text = call.col_offset, f"_tuple_of(_class_{name}, "
                    yield Edit(call.lineno, start, start + len(name), text)
                    yield _after(call, ")")


def _field_counts(tree: ast.Module) -> dict[str, int]:
    """Return the number of fields of each named tuple that a module defines."""
    kinds = [kind for kind in _classes(tree) if [*map(ast.unparse, kind.bases)] == ["NamedTuple"]]
    return {kind.name: len(_fields(kind)) for kind in kinds}


def _final(name: str) -> str:
    return f"_class_{name}: typing.Final[type[{name}]] = {name}"


def _after(node: ast.stmt | ast.expr, text: str) -> Edit:
    return Edit(node.end_lineno or 0, node.end_col_offset or 0, node.end_col_offset or 0, text)
