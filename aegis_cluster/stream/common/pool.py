"""Runs slow functions in other processes, so that the worker is not blocked.

The idea: a thread's steps with the same number of processes share one pool, created on demand. A
batch is cut into a few parts for each process. A failure concerns only its record.

A new process imports the program's main file first, to find the function. Code in that file outside
of `if __name__ == "__main__":` would run again in each process, so such a program is refused before
any process is started.

The rule it protects: results are in the order of the records, whichever process was faster.
"""

from __future__ import annotations

import ast
import asyncio
import pickle
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures.process import BrokenProcessPool
from functools import cache, partial
from inspect import isawaitable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.options import invalid_option
from aegis_cluster.basics.text.user_traceback import copy_code_location
from aegis_cluster.client.user_functions import begin, call, copy_result
from aegis_cluster.errors import Misuse
from aegis_cluster.host import children, python_internals, system

if TYPE_CHECKING:
    from concurrent.futures import ProcessPoolExecutor

PARTS: Final = 4
"""The number of parts of a batch for each process. With several parts, a slow one delays the others
less."""
PROCESSES_MAX: Final = 64

Outcome = tuple[Any, Exception | None]


def check_pooled(function: Callable[..., Any], processes: int) -> None:
    """Raise `ConfigError` for a function that another process cannot import or receive."""
    if not 1 <= processes <= PROCESSES_MAX:
        raise invalid_option("processes", processes, f"1 to {PROCESSES_MAX}")
    try:
        pickle.dumps(function)
    except Exception as error:
        raise invalid_option("function", function, f"a function of a module ({error})") from error
    if getattr(function, "__module__", None) == "__main__" and not _is_main_importable():
        raise invalid_option(
            "function", function, "a function of a module, and not one in a notebook"
        )


def _is_main_importable() -> bool:
    """Whether other processes can import the main module, by the rules of `multiprocessing`. An
    interactive session and a `__main__.py` cannot be imported."""
    main = sys.modules["__main__"]
    if (spec := getattr(main, "__spec__", None)) is not None:
        return not str(spec.name).endswith("__main__")
    return getattr(main, "__file__", None) is not None


def check_program() -> None:
    """Raise `Misuse` if each new process would run the program again."""
    frame = python_internals.thread_frames().get(threading.main_thread().ident or 0)
    while frame is not None:
        if frame.f_code.co_name == "<module>" and _would_begin_again(frame.f_globals):
            raise Misuse(
                "map(…, processes=…) would run the program again in each process. End its file with"
                ' if __name__ == "__main__": asyncio.run(main())'
            )
        frame = frame.f_back


def _would_begin_again(module: dict[str, Any]) -> bool:
    """Whether a new process would run this module again.

    module: the variables of a module that is being run.
    """
    if module.get("__name__") == "__mp_main__":  # this is such a process
        return True
    if module.get("__name__") != "__main__" or not _is_main_importable():
        return False
    try:
        program = ast.parse(Path(module["__file__"]).read_bytes())
    except KeyError, OSError, SyntaxError, ValueError:
        return False
    conditions = [ast.unparse(node) for node in ast.walk(program) if isinstance(node, ast.Compare)]
    return not any("__name__" in test or "current_process" in test for test in conditions)


async def mapped(
    function: Callable[[Any], Any], values: Sequence[Any], processes: int
) -> list[Outcome]:
    """Call the function for each value in other processes. Returns (result, None) or (None, error)
    for each value, in order."""
    if not values:
        return []
    size = -(-len(values) // (processes * PARTS))
    parts = [values[start : start + size] for start in range(0, len(values), size)]
    pool = _pool(processes, threading.current_thread())
    try:
        done = await asyncio.gather(*(_done(pool, function, part) for part in parts))
    except BrokenProcessPool as error:
        _pool.cache_clear()
        raise Misuse(
            "A process of map(…, processes=…) has died, and the batch was not processed."
        ) from error
    return [outcome for part in done for outcome in part]


async def _done(
    pool: ProcessPoolExecutor, function: Callable[[Any], Any], values: Sequence[Any]
) -> list[Outcome]:
    """Process one part. If a value or a result cannot be sent to another process, each value is
    sent on its own."""
    loop = asyncio.get_running_loop()
    try:
        return await loop.run_in_executor(pool, partial(_each, function, values))
    except BrokenProcessPool:
        raise
    except Exception as error:  # noqa: BLE001 - whatever pickle raises for it
        if len(values) == 1:
            return [(None, error)]
    return [outcome for value in values for outcome in await _done(pool, function, [value])]


def _each(function: Callable[[Any], Any], values: Sequence[Any]) -> list[Outcome]:
    """Call the function for each value. This runs in the other process."""
    outcomes: list[Outcome] = []
    for value in values:
        try:
            outcomes.append((_result_of(function, value), None))
        except Exception as error:  # noqa: BLE001 - whatever the user's function raises
            outcomes.append((None, _sendable(error)))
    return outcomes


def _result_of(function: Callable[[Any], Any], value: Any) -> Any:
    result = begin(function, value)
    if isawaitable(result):
        return asyncio.run(call(copy_result, lambda: result))
    return copy_result(result, function)


def _sendable(error: Exception) -> Exception:
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:  # noqa: BLE001 - some exceptions cannot be made from their arguments
        sent: Exception = RuntimeError(f"{type(error).__name__}: {error}")
    else:
        sent = error
    # Pickling loses the traceback, so keep the line at which the error was raised.
    copy_code_location(error, sent)
    return sent


@cache
def _pool(processes: int, _owner: threading.Thread) -> ProcessPoolExecutor:
    return children.start_pool(processes)


system.after_fork(_pool.cache_clear)  # the pools belong to the parent
