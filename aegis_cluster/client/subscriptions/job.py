"""One attempt at a message, and the context variable by which code finds the one it runs in."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio
    from threading import Thread

    from aegis_cluster.client.subscriptions.handlers import ThreadCall
    from aegis_cluster.wire.task_header import TaskHeader


class Job:
    """A message from the start of its handler until it is settled."""

    __slots__ = (
        "begun",
        "call",
        "defaults",
        "due",
        "is_cancelled",
        "is_interrupted",
        "is_late",
        "is_settled",
        "message",
        "older_threads",
        "restart_limit",
        "result",
        "task",
    )
    task: asyncio.Task[None]
    restart_limit: Callable[[Job, int], None]

    def __init__(self, message: Any, older_threads: Collection[Thread] = ()) -> None:
        self.message = message
        self.older_threads = older_threads
        """The threads that existed before it began."""
        self.defaults: TaskHeader | None = None
        """The options of its function, for a call by name, whose sender did not know them."""
        self.call: ThreadCall | None = None
        self.begun = 0.0
        self.due = math.inf
        """The end of its time limit or, once it is late, of its grace."""
        self.is_late = False
        """Whether it was interrupted at its time limit, or by a cancellation."""
        self.is_cancelled = False
        self.is_interrupted = False
        """Whether it is late, or its worker is aborted."""
        self.result: object = None
        self.is_settled = False
        """Whether the handler has settled it."""

    def __str__(self) -> str:
        return self.place if self.message.task is None else str(self.message.task.id)

    @property
    def place(self) -> str:
        return f"{self.message.topic}/{self.message.partition}/{self.message.offset}"

    @property
    def has_ended(self) -> bool:
        return not hasattr(self, "task")


CURRENT_JOB: Final[ContextVar[Job | None]] = ContextVar("job", default=None)


def restart_time_limit(calls: int = 0) -> None:
    """Let the time limit of the current job begin now. Any thread of the job may call this.

    calls: so many calls to the cluster get their timeouts on top of it.
    """
    if (job := CURRENT_JOB.get()) is not None:
        job.restart_limit(job, calls)
