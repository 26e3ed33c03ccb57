"""Whether this process runs the tasks of a work queue, which may freeze it or get it killed."""

from __future__ import annotations

import os
from enum import IntEnum
from typing import Final

_VARIABLE: Final = "_AEGIS_TASK_PROCESS"
"""In the environment, so that the programs of a task count as its process does."""

_consumers: Final[set[int]] = set()
_parents: Final[set[int]] = set()


class TaskLoad(IntEnum):
    """How much a process is given over to tasks."""

    NONE = 0
    SOME = 1
    """The process consumes a queue, perhaps beside other work."""
    ONLY = 2
    """An `aegis` command has started the process for tasks, and may kill or replace it at any time.
    """


def task_load() -> TaskLoad:
    if _VARIABLE in os.environ:
        return TaskLoad.ONLY
    return TaskLoad.SOME if _consumers and os.getpid() not in _parents else TaskLoad.NONE


def dedicate_to_tasks() -> None:
    """Call this in a command's child, before it opens a client."""
    os.environ[_VARIABLE] = "1"


def leave_tasks_to_children() -> None:
    """Call this in a process that consumes queues, but runs none of their tasks itself."""
    _parents.add(os.getpid())


def consumer_opened(consumer: object) -> None:
    _consumers.add(id(consumer))


def consumer_closed(consumer: object) -> None:
    _consumers.discard(id(consumer))
