"""Finds the syntax tree from which a function was compiled."""

from __future__ import annotations
import __future__

import ast
import linecache
import warnings
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType
from typing import NamedTuple

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class _File(NamedTuple):
    codes: frozenset[CodeType]
    definitions: dict[tuple[int, str], list[Definition]]
    """By first line and name."""


def definition_of(code: CodeType) -> Definition | None:
    """Return None if there is no source, or if the file has changed since it was imported."""
    linecache.checkcache(code.co_filename)
    source = "".join(linecache.getlines(code.co_filename))
    file = _parsed(source, code.co_flags & __future__.annotations.compiler_flag)
    if code not in file.codes:
        return None
    found = file.definitions.get((code.co_firstlineno, code.co_name), [])
    if len(found) > 1:
        found = [each for each in found if _contains(each, code)]
    # Of nested lambdas, the innermost one begins last.
    return max(found, key=lambda each: each.col_offset, default=None)


@lru_cache(maxsize=32)
def _parsed(source: str, flags: int) -> _File:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has shown them
            tree = ast.parse(source)
            flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
            module = compile(tree, "", "exec", flags, dont_inherit=True)
    except SyntaxError, ValueError, RecursionError:
        return _File(frozenset(), {})
    definitions: dict[tuple[int, str], list[Definition]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda):
            definitions.setdefault((node.lineno, "<lambda>"), []).append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            line = min([node.lineno, *(each.lineno for each in node.decorator_list)])
            definitions.setdefault((line, node.name), []).append(node)
    return _File(frozenset(_codes_in(module)), definitions)


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_in(constant)


def _contains(definition: Definition, code: CodeType) -> bool:
    """Whether the body of a lambda has all the instructions of some code."""
    body = definition.body
    if isinstance(body, list):
        return False
    starts = [
        (line, column)
        for line, _, column, end_column in code.co_positions()
        if line is not None and column is not None and end_column
    ]
    first = body.lineno, body.col_offset
    end = body.end_lineno or 0, body.end_col_offset or 0
    return bool(starts) and all(first <= start < end for start in starts)
