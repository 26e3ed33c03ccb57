"""Warns of `finally` blocks that a suspension runs, although their workflow has not ended.

Python cannot drop a call without running them, so only the workflow's code can prevent that.
"""

from __future__ import annotations

import ast
import asyncio
import linecache
import logging
import traceback
from functools import cache
from typing import Final

from aegis_cluster.client.subscriptions.handlers import Interrupted

DURABLE_CALLS: Final = frozenset({"step", "sleep", "wait_for", "spawn", "join"})
OWN_PACKAGES: Final = ("aegis_cluster.", "asyncio.", "concurrent.")

log = logging.getLogger(__name__)


def warn_of_cleanup(error: BaseException | None) -> None:
    """Look at the code that a suspension has left. Each place is looked at once in a process.

    error: has ended the function. Each durable call in a `finally` block has raised another one.
    """
    while isinstance(error, asyncio.CancelledError | Interrupted):
        for frame, line in traceback.walk_tb(error.__traceback__):
            if not frame.f_globals.get("__name__", "").startswith(OWN_PACKAGES):
                _check(frame.f_code.co_filename, frame.f_code.co_firstlineno, line)
        error = error.__context__


@cache
def _check(path: str, function_line: int, line: int) -> None:
    try:
        tree = ast.parse("".join(linecache.getlines(path)))
    except (SyntaxError, ValueError):  # the file has changed, or is no source
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Try | ast.TryStar) and (cleanup := node.finalbody):
            is_left = function_line < node.lineno <= line < cleanup[0].lineno
            if is_left and not _is_prepared(cleanup):
                log.warning(
                    "The `finally` block at %s:%d runs each time that its workflow begins to wait,"
                    ' and not only at its end. Make it a step, as in `await job.step("clean-up",'
                    " function)`, or let it test `job.is_suspending`.",
                    path,
                    cleanup[0].lineno,
                )


def _is_prepared(cleanup: list[ast.stmt]) -> bool:
    """Whether a block knows of suspensions, or begins with a call that is cancelled by them."""
    return "is_suspending" in _attributes_in(cleanup) or any(
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr in DURABLE_CALLS
        and "job" in ast.unparse(node.func.value)
        for node in ast.walk(cleanup[0])
    )


def _attributes_in(block: list[ast.stmt]) -> set[str]:
    nodes = (node for statement in block for node in ast.walk(statement))
    return {node.attr for node in nodes if isinstance(node, ast.Attribute)}
