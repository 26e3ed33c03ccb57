"""One attempt at a message, and the context variable by which code finds the one it runs in."""

from __future__ import annotations

import math
import sysconfig
from collections.abc import Callable, Collection
from contextvars import ContextVar
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import Misuse
from aegis_cluster.host import python_internals

if TYPE_CHECKING:
    import asyncio
    from threading import Thread
    from types import FrameType

    from aegis_cluster.client.subscriptions.handlers import ThreadCall


class Job:
    """A message from the start of its handler until it is settled."""

    __slots__ = (
        "begun",
        "call",
        "due",
        "is_cancelled",
        "is_late",
        "is_settled",
        "message",
        "older_threads",
        "restart_limit",
        "result",
        "task",
        "unawaited",
    )
    task: asyncio.Task[None]
    restart_limit: Callable[[Job, int], None]

    def __init__(self, message: Any, older_threads: Collection[Thread] = ()) -> None:
        self.message = message
        self.older_threads = older_threads
        """The threads that existed before it began."""
        self.call: ThreadCall | None = None
        self.begun = 0.0
        self.due = math.inf
        """The end of its time limit or, once it is late, of its grace."""
        self.is_late = False
        """Whether it was interrupted at its time limit, or by a cancellation."""
        self.is_cancelled = False
        self.result: object = None
        self.is_settled = False
        """Whether the handler has settled it."""
        self.unawaited = ""
        """The name of an async function that the handler has called without `await`."""

    def __str__(self) -> str:
        return self.place if self.message.task is None else str(self.message.task.id)

    @property
    def place(self) -> str:
        return f"{self.message.topic}/{self.message.partition}/{self.message.offset}"

    @property
    def has_ended(self) -> bool:
        return not hasattr(self, "task")


JOB: Final[ContextVar[Job | None]] = ContextVar("job", default=None)


def restart_time_limit(calls: int = 0) -> None:
    """Let the time limit of the current job begin now. Any thread of the job may call this.

    calls: so many calls to the cluster get their timeouts on top of it.
    """
    if (job := JOB.get()) is not None:
        job.restart_limit(job, calls)


def check_awaited() -> None:
    """Raise `Misuse` if the current job has made a call that never ran."""
    job = JOB.get()
    if job is not None and job.unawaited:
        name = job.unawaited
        job.unawaited = ""
        raise Misuse(
            f"The handler called {name}() without `await`, so the call never ran. Await it in an"
            " `async def` handler, or use aegis_cluster.sync in a plain one."
        )


@cache
def watch_unawaited_calls() -> None:
    """Note in the current job each coroutine that is dropped before it has begun.

    Other libraries' coroutines stay warnings, because a forgotten `await client.close()` is no
    reason to do a job again.
    """
    libraries = tuple(sysconfig.get_path(kind) for kind in ("stdlib", "purelib", "platlib"))

    def dropped(coroutine: Any, caller: FrameType | None) -> None:
        job = JOB.get()
        # asyncio drops the coroutines of tasks that are cancelled before their start.
        if job and caller and caller.f_globals.get("__package__") != "asyncio":
            file = coroutine.cr_code.co_filename
            if "aegis_cluster" in file or not file.startswith(libraries):
                job.unawaited = job.unawaited or coroutine.__qualname__

    python_internals.watch_unawaited(dropped)
