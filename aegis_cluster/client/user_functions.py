"""Calls the application's functions, for processors, workers, projections and callbacks.

Every result is checked, because a function may be async for one record and plain for the next:

- An awaitable is awaited. Where nothing can wait, as within a database transaction, it is an error.
- A coroutine that the function has created and dropped, by a missing `await`, is an error.
- A *use*, such as `copy_result` or `discard_result`, says what becomes of the result. It copies a
  value, and refuses a result whose work would never be done, such as a generator from a sink.
"""

from __future__ import annotations

import asyncio
import inspect
import sysconfig
from collections.abc import AsyncIterable, Callable, Sequence
from contextvars import ContextVar
from functools import cache, partial
from itertools import starmap
from types import AsyncGeneratorType, CoroutineType, FrameType, FunctionType, GeneratorType
from typing import Any, Final

from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.wire.copies import SCALARS, copy_value

type Function = Callable[..., Any]
type ResultHandler = Callable[[Any, Function], Any]
"""Gets a result and its function, and returns what the caller keeps. Raises `Misuse`."""

_NOT_AWAITABLE: Final = SCALARS | {dict, list, tuple}
_LAZY: Final = (GeneratorType, AsyncGeneratorType, map, filter, starmap)
"""Not every iterator: the cursor that a database's `execute` returns has done its work."""

_UNAWAITED: Final[ContextVar[list[str] | None]] = ContextVar("unawaited", default=None)
"""The names of the coroutines that the current function has dropped."""
PAUSES_BEFORE_AWAITING: Final = ContextVar("pauses_before_awaiting", default=False)
"""Set by a caller without an event loop, so that it can move the coroutine to one in time."""


# ---- uses of a result


def copy_result(result: Any, _: Function) -> Any:
    """Keep a copy of the result, so that the function may reuse the object."""
    return copy_value(result)


async def copy_results(result: Any, _: Function) -> list[Any]:
    """Keep a copy of each value that the result yields."""
    return await collect(result)


def keep_result(result: Any, _: Function) -> Any:
    """Keep the result itself, for a caller that encodes it before anything else runs."""
    return result


def result_as_bool(result: Any, function: Function) -> bool:
    """Keep whether the result is true."""
    if isinstance(result, _LAZY):
        raise Misuse(
            f"{name_of(function)} returned {_kind_of(result)}, which always counts as true."
            " Return a bool, for example by any(…) or all(…)."
        )
    return bool(result)


def discard_result(result: Any, function: Function) -> None:
    """Discard the result."""
    keep_finished_result(result, function)


def keep_finished_result(result: Any, function: Function) -> Any:
    """Keep the result itself, as the proof that the function has done its work."""
    if isinstance(result, _LAZY):
        raise Misuse(
            f"{name_of(function)} returned {_kind_of(result)}, which nothing iterates over, so its"
            " work was not done. Use a plain loop, without `yield`."
        )
    if type(result) in (list, tuple, set) and CoroutineType in map(type, result):
        for item in result:
            abandon(item)
        raise Misuse(
            f"{name_of(function)} returned coroutines in a {type(result).__name__}, which nothing"
            " awaits, so their work was not done. Await them in an `async def` function."
        )
    return result


# ---- calls


async def call(use: ResultHandler, function: Function, /, *arguments: Any) -> Any:
    """Call a plain or async function, and return its result for this use."""
    unawaited = _watch_unawaited()
    token = _UNAWAITED.set(unawaited)
    try:
        result = await _used(use, function(*arguments), function)
    finally:
        _stop_watching(token)
    if unawaited:
        raise _missing_await(function, unawaited)
    return result


def call_sync(use: ResultHandler, function: Function, /, *arguments: Any) -> Any:
    """Call a function where nothing can wait, and return its result for this use."""
    result = begin(function, *arguments)
    if type(result) not in _NOT_AWAITABLE and inspect.isawaitable(result):
        abandon(result)
        raise Misuse(
            f"{name_of(function)} returned {_kind_of(result)}, which cannot be awaited here. Make"
            " it a plain function that calls no async one."
        )
    return use(result, function)


def begin(function: Function, /, *arguments: Any) -> Any:
    """Call a function, and return the result unchecked, for a caller that passes it to `call`."""
    unawaited = _watch_unawaited()
    token = _UNAWAITED.set(unawaited)
    try:
        result = function(*arguments)
    finally:
        _stop_watching(token)
    if unawaited:
        abandon(result)
        raise _missing_await(function, unawaited)
    return result


async def call_each(
    use: ResultHandler,
    function: Function,
    keys: list[Any] | None,
    items: Sequence[Any],
    results: list[Any],
) -> None:
    """Do what `call` does for each item, at a fraction of its cost.

    keys: the function's first arguments, before the items.
    results: gets the results, up to the item at which the function fails.
    """
    unawaited = _watch_unawaited()
    token = _UNAWAITED.set(unawaited)
    unchecked = frozenset() if use is copy_results else SCALARS
    keeps_value = use is copy_result
    following_keys = None if keys is None else iter(keys)
    try:
        for item in items:
            if following_keys is None:
                result = function(item)
            else:
                result = function(next(following_keys), item)
            if type(result) in unchecked:
                pass
            elif keeps_value and type(result) is dict:
                result = copy_value(result)
            else:
                result = await _used(use, result, function)
            if unawaited:
                raise _missing_await(function, unawaited)
            results.append(result)
    finally:
        _stop_watching(token)


async def _used(use: ResultHandler, result: Any, function: Function) -> Any:
    if type(result) not in _NOT_AWAITABLE:
        result = await resolve(result)
    result = use(result, function)
    return await result if type(result) is CoroutineType else result


async def resolve(result: Any) -> Any:
    """Await a result if it is awaitable, and then each coroutine that it returns."""
    if type(result) not in _NOT_AWAITABLE and inspect.isawaitable(result):
        if PAUSES_BEFORE_AWAITING.get():
            await asyncio.sleep(0)
        result = await result
        while type(result) is CoroutineType:
            result = await result
    return result


async def collect(values: Any) -> list[Any]:
    """Return a copy of each value of an iterable, plain or async, as the value was yielded."""
    if type(values) is not list and isinstance(values, AsyncIterable):
        return await collect([copy_value(value) async for value in values])
    copies = list(map(copy_value, values))
    if _NOT_AWAITABLE.issuperset(map(type, copies)):
        return copies
    try:
        return [
            copy_value(await resolve(value)) if type(value) is CoroutineType else value
            for value in copies
        ]
    finally:
        for value in copies:
            abandon(value)


def abandon(result: Any) -> None:
    """Close a coroutine that will not be awaited, so that Python does not warn of it."""
    if type(result) is CoroutineType:
        result.close()


# ---- what a function is


def is_async(function: object) -> bool:
    """Whether a function, a partial or a callable object is declared with `async def`."""
    return _is_declared(function, inspect.iscoroutinefunction)


def is_generator(function: object) -> bool:
    """Whether a function, a partial or a callable object has `yield`."""
    checks = inspect.isgeneratorfunction, inspect.isasyncgenfunction
    return any(_is_declared(function, check) for check in checks)


def _is_declared(function: object, check: Callable[[object], bool]) -> bool:
    while isinstance(function, partial):
        function = function.func
    if type(function) is FunctionType:
        return check(function)
    return check(function) or (callable(function) and check(type(function).__call__))


def name_of(function: object) -> str:
    """Return the name of a function for messages."""
    while isinstance(function, partial):
        function = function.func
    function = inspect.unwrap(function) if inspect.isfunction(function) else function
    name: str = getattr(function, "__qualname__", type(function).__qualname__)
    name = name.rpartition("<locals>.")[2]
    return "The function" if name == "<lambda>" else name


def _kind_of(result: Any) -> str:
    if isinstance(result, CoroutineType):
        return f"the coroutine of {result.__qualname__}()"
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        return "a generator"
    return f"an object of type {type(result).__name__}"


# ---- a missing `await`


def _watch_unawaited() -> list[str]:
    watch_unawaited_calls()
    return []


def _stop_watching(token: Any) -> None:
    try:  # noqa: SIM105 - `suppress` would double the cost of a call
        _UNAWAITED.reset(token)
    except ValueError:  # the garbage collector closes a coroutine in any context
        pass


def _missing_await(function: Function, unawaited: list[str]) -> Misuse:
    return Misuse(
        f"{name_of(function)} called {unawaited[0]}() without `await`, so the call never ran. Await"
        " it in an `async def` function, or use aegis_cluster.sync in a plain one."
    )


@cache
def watch_unawaited_calls() -> None:
    """Note each coroutine that the current function drops before the coroutine has begun.

    Other libraries' coroutines stay warnings, because a forgotten `await client.close()` is no
    reason to do the work again.
    """
    libraries = tuple(sysconfig.get_path(kind) for kind in ("stdlib", "purelib", "platlib"))

    def dropped(coroutine: Any, caller: FrameType | None) -> None:
        unawaited = _UNAWAITED.get()
        # asyncio drops the coroutines of tasks that are cancelled before their start.
        if unawaited is None or caller is None or caller.f_globals.get("__package__") == "asyncio":
            return
        file = coroutine.cr_code.co_filename
        if not unawaited and ("aegis_cluster" in file or not file.startswith(libraries)):
            unawaited.append(coroutine.__qualname__)

    python_internals.watch_unawaited(dropped)
