"""Hooks around each job: context managers that are entered where the handler runs.

Database connections belong to a thread, and a tracing span to a context. So a hook runs in the
thread of a plain handler, and in the task of an async one.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
)
from typing import Any, Final

from aegis_cluster.client.subscriptions.handlers import check_handler
from aegis_cluster.client.user_functions import (
    begin,
    call,
    call_sync,
    is_async,
    keep_finished_result,
    keep_result,
)
from aegis_cluster.errors import Misuse

type Hook = Callable[[Any], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]

HOOKS: Final[dict[Hook, None]] = {}
"""The hooks of this process, outermost first."""


def add_job_hook[HookT: "Hook"](hook: HookT) -> HookT:
    """Run every job of this process within `with hook(message):`. Also works as a decorator.

    The hook runs in the handler's thread or task and within its time limit, and sees its exception.
    An exception of the hook fails the attempt. Around an async handler, `async with` is used if the
    context manager supports it. A plain handler that returns an awaitable has the hook around both
    parts in turn. The first hook is the outermost; adding it again has no effect.
    """
    hint = "give a function that takes the message and returns a context manager (@contextmanager)"
    check_handler(hook, "hook", hint)
    if is_async(hook):
        raise Misuse(f"The hook is an async function; {hint}.")
    HOOKS[hook] = None
    return hook


def remove_job_hook(hook: Hook) -> None:
    """Undo `add_job_hook`, for the jobs that begin from now on."""
    HOOKS.pop(hook, None)


def add_framework_hooks() -> None:
    """Add the hook for Django's connections, if the application uses Django."""
    if "django" in sys.modules:
        from aegis_cluster.client.subscriptions.django_connections import around_job

        add_job_hook(around_job)


def call_in_hooks(handler: Callable[[Any], object], message: object) -> object:
    """Call a plain handler within all hooks."""
    with ExitStack() as stack:
        for hook in tuple(HOOKS):
            stack.enter_context(_plain_manager(hook, call_sync(keep_result, hook, message)))
        return keep_finished_result(begin(handler, message), handler)
    return None  # a hook has suppressed the exception


async def await_in_hooks(handler: Callable[[Any], Awaitable[object]], message: object) -> object:
    """Await an async handler within all hooks."""
    async with AsyncExitStack() as stack:
        for hook in tuple(HOOKS):
            manager = call_sync(keep_result, hook, message)
            if isinstance(manager, AbstractAsyncContextManager):
                await stack.enter_async_context(manager)
            else:
                stack.enter_context(_plain_manager(hook, manager))
        return await call(keep_finished_result, handler, message)
    return None  # a hook has suppressed the exception


def _plain_manager(hook: Hook, manager: object) -> AbstractContextManager[Any]:
    if not isinstance(manager, AbstractContextManager):
        raise Misuse(
            f"The job hook {getattr(hook, '__name__', hook)} returned {type(manager).__name__},"
            " which `with` cannot enter. Use @contextmanager, which works around all handlers."
        )
    return manager
