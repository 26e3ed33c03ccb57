"""Counts the requests for which an application's function waits, so that a test can wait too."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import Final

_UNCOUNTED: Final = nullcontext()
IN_FLIGHT: Final[ContextVar[AbstractContextManager[None]]] = ContextVar(
    "in_flight", default=_UNCOUNTED
)
"""Entered for each request, with all its attempts."""


class RequestCount:
    """The number of requests that are in flight."""

    def __init__(self) -> None:
        self.count = 0

    def __enter__(self) -> None:
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.count -= 1


def stop_counting() -> None:
    """Leave out the requests of the running task, such as polls that wait for records."""
    IN_FLIGHT.set(_UNCOUNTED)
