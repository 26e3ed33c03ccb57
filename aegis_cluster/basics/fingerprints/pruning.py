"""Removes from a function's syntax tree what changes no result: logging, the texts of exceptions,
docstrings, annotations, and the variables that only these have used."""

from __future__ import annotations

import ast
from collections.abc import Collection
from copy import deepcopy
from typing import TYPE_CHECKING, Final, cast

from aegis_cluster.basics.fingerprints.bytecode import MUTATORS

if TYPE_CHECKING:
    from aegis_cluster.basics.fingerprints.source import Definition

_LEVELS: Final = frozenset(
    {"trace", "debug", "info", "warn", "warning", "error", "exception", "critical", "log"}
)
_LOGGER_NAMES: Final = frozenset({"log", "logger", "logging", "getlogger", "get_logger"})
_WITHOUT_EFFECT: Final = frozenset({
    "format", "get", "get_logger", "getLogger", "isEnabledFor", "isinstance", "join", "len",
    "monotonic", "now", "perf_counter", "repr", "str", "time", "type",
})  # fmt: skip


def pruned(definition: Definition, loggers: Collection[str]) -> Definition:
    """Return a copy without these parts.

    loggers: the variables outside the function whose values are loggers.
    """
    tree = deepcopy(definition)
    needed = _names_read(tree)
    unused = None
    while unused != (unused := needed - _names_read(tree)):
        _Pruner(loggers, unused).visit(tree)
    return tree


class _Pruner(ast.NodeTransformer):
    """unused: the variables that only removed code has read."""

    def __init__(self, loggers: Collection[str], unused: Collection[str]) -> None:
        self._loggers = loggers
        self._unused = unused

    def visit_Pass(self, node: ast.Pass) -> None:
        return None

    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        if isinstance(node.value, ast.Constant) or self._is_logging(node.value):
            return None
        return self.generic_visit(node)

    def visit_If(self, node: ast.If) -> ast.AST | None:
        self.generic_visit(node)
        return node if node.body or node.orelse or _may_have_effect(node.test) else None

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST | None:
        return None if node.value is None else self.visit(ast.Assign([node.target], node.value))

    def visit_ClassDef(self, node: ast.ClassDef) -> ast.AST:
        """Annotations in a class may declare its fields."""
        node.body = [
            kept
            for each in node.body
            if (kept := each if isinstance(each, ast.AnnAssign) else self.visit(each))
        ]
        return node

    def visit_Assign(self, node: ast.Assign) -> ast.AST | None:
        is_unused = all(isinstance(to, ast.Name) and to.id in self._unused for to in node.targets)
        return None if is_unused and not _may_have_effect(node.value) else self.generic_visit(node)

    def visit_Raise(self, node: ast.Raise) -> ast.AST:
        if isinstance(node.exc, ast.Call):
            is_message = [*map(type, node.exc.args)] == [ast.Name]
            node.exc.args = [] if is_message else [a for a in node.exc.args if not _is_text(a)]
            if not (node.exc.args or node.exc.keywords):
                node.exc = node.exc.func
        node.cause = None
        return node

    def visit_Assert(self, node: ast.Assert) -> ast.AST:
        node.msg = None
        return node

    def _is_logging(self, node: ast.expr) -> bool:
        if not isinstance(node, ast.Call) or _may_mutate(node):
            return False
        if isinstance(node.func, ast.Name):
            files = [ast.unparse(each.value) for each in node.keywords if each.arg == "file"]
            is_shown = all(file.endswith(("stderr", "stdout")) for file in files)
            return node.func.id in self._loggers and is_shown
        if not isinstance(node.func, ast.Attribute) or node.func.attr not in _LEVELS:
            return False
        name = _last_name(node.func.value)
        return name in self._loggers or name.strip("_").lower() in _LOGGER_NAMES


def _names_read(tree: ast.AST) -> set[str]:
    """Return the variables whose values the code reads, or that other code may read."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Store):
            names.add(node.id)
        elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
            names.add(node.target.id)
        elif isinstance(node, ast.Global | ast.Nonlocal):
            names.update(node.names)
    return names


def _last_name(node: ast.expr) -> str:
    if isinstance(node, ast.Call):
        return _last_name(node.func)
    return cast("str", getattr(node, "attr", None) or getattr(node, "id", ""))


def _called_names(tree: ast.AST) -> set[str]:
    return {_last_name(node) for node in ast.walk(tree) if isinstance(node, ast.Call)}


def _may_mutate(tree: ast.AST) -> bool:
    effects = ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom
    has_effect = any(isinstance(node, effects) for node in ast.walk(tree))
    return has_effect or not _called_names(tree).isdisjoint({*MUTATORS, "next"})


def _may_have_effect(tree: ast.AST) -> bool:
    return _may_mutate(tree) or not _called_names(tree) <= _WITHOUT_EFFECT


def _is_text(node: ast.expr) -> bool:
    match node:
        case ast.Constant(value=str()) | ast.JoinedStr():
            return True
        case ast.BinOp():
            return _is_text(node.left) or _is_text(node.right)
        case ast.Call(func=ast.Attribute(attr="format", value=template)):
            return _is_text(template)
    return False
