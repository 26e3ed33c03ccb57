"""Fixes the arguments of an async call at the moment of the call.

The body of an `async def` begins only when the coroutine is awaited. By then a program may have
changed the arguments, as one does that reuses a dict for the calls that it gives to
`asyncio.gather`. So a payload is encoded at the call, and other values are copied. Errors are still
raised by the `await`.
"""

from __future__ import annotations

import functools
import inspect
from collections import deque
from collections.abc import Callable
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals
from aegis_cluster.host.python_internals import running_loop

if TYPE_CHECKING:
    from types import FrameType

Method = TypeVar("Method", bound=Callable[..., Any])
Fix = Callable[[Any], Any]

_CONSTANT: Final = frozenset({type(None), bool, int, float, str, bytes})


def require_await(name: str, caller: FrameType | None, instead: str = "aegis_cluster.sync") -> None:
    """Raise `Misuse` if a plain function makes an async call and drops it, so that it never runs.
    A web framework would report success."""
    if python_internals.drops_result(caller):
        raise Misuse(
            f"{name}() is async, and nothing awaits it here, so it would do nothing. Await it in an"
            f" `async def` function, or use {instead} in a plain one."
        )


def copies_args(**fix_by_name: Fix) -> Callable[[Method], Method]:
    """Decorate an async method, so that calling it passes these arguments through a function."""

    def decorate(method: Method) -> Method:
        parameters = inspect.signature(method).parameters
        positional = [
            name
            for name, parameter in parameters.items()
            if parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        ]
        fix_by_index = [
            (positional.index(name), fix) for name, fix in fix_by_name.items() if name in positional
        ]
        assert fix_by_name.keys() <= parameters.keys()

        @functools.wraps(method)
        def call(*arguments: Any, **keywords: Any) -> Any:
            if running_loop() is None:
                require_await(method.__name__, python_internals.calling_frame())
            for index, fix in fix_by_index:
                if index < len(arguments) and type(value := arguments[index]) not in _CONSTANT:
                    arguments = (*arguments[:index], fix(value), *arguments[index + 1 :])
            for name, value in keywords.items():
                if type(value) not in _CONSTANT and name in fix_by_name:
                    keywords[name] = fix_by_name[name](value)
            return method(*arguments, **keywords)

        return cast("Method", inspect.markcoroutinefunction(call))

    return decorate


def shallow_copy(items: Any) -> Any:
    """Copy a list or a deque, but not its items, which keep their identity."""
    return list(items) if isinstance(items, list | deque) else items


def _on_first_use(module: str, name: str) -> Fix:
    """Importing the engine loads no codec."""
    load = functools.cache(lambda: getattr(import_module(f"aegis_cluster.{module}"), name))
    return lambda value: load()(value)


as_copy: Final = _on_first_use("wire.copies", "copy_value")
as_message: Final = _on_first_use("client.fixed_messages", "frozen_message")
as_messages: Final = _on_first_use("client.fixed_messages", "fixed_messages")

copies_messages: Final = copies_args(messages=as_messages, keys=shallow_copy)


def copies_message[Method: Callable[..., Any]](method: Method) -> Method:
    """Do what `copies_args` does for a method with the signature of `publish`. Naming each
    keyword is several times as fast as passing on `**keywords`."""

    @functools.wraps(method)
    def call(
        self: Any,
        topic: Any,
        message: Any,
        *,
        key: Any = None,
        headers: Any = None,
        timestamp: Any = None,
        delay: Any = None,
        at: Any = None,
        timeout: Any = None,
    ) -> Any:
        if running_loop() is None:
            require_await(method.__name__, python_internals.calling_frame())
        return method(
            self,
            topic,
            message if type(message) in _CONSTANT else as_message(message),
            key=key,
            headers=None if headers is None else as_copy(headers),
            timestamp=timestamp,
            delay=delay,
            at=at,
            timeout=timeout,
        )

    return cast("Method", inspect.markcoroutinefunction(call))
