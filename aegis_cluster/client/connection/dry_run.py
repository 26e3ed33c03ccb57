"""Lets `aegis plan` call an application's functions without any effect on the cluster.

During a dry run, no engine of the process sends a request that changes something, and a function
that starts a part ends there. It covers the whole process, since a module may have its own engine.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import Refused

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import Api

_READS: Final = frozenset(
    """
        HELLO METADATA FETCH LIST_OFFSETS STATUS INTERNAL_TOPIC CLUSTER_VIEW RULES_CHECK
        GROUP_OFFSETS GROUP_DESCRIBE GROUP_DESCRIBE_MANY GROUP_LIST MEMBERS_READ REPORT_LIST
        TRANSACTION_DESCRIBE TRANSACTION_LIST DESCRIBE_PRODUCERS LATER_LIST LATER_COUNT FEED_READ
        EVENT_READ EVENT_READ_MANY EVENT_READ_PREFIX EVENT_LIST EVENT_STAMPS
        SUBSCRIPTION_DESCRIBE SUBSCRIPTION_LIST SUBSCRIPTION_PARKED SUBSCRIPTION_DEAD_LETTERS
        TASK_DESCRIBE TASK_LIST TASK_OUTCOMES TASK_REMOVED TASK_HISTORY
    """.split()  # noqa: SIM905 - a list would take a line for each
)

ACTIVE: Final[list[set[str]]] = []
"""For a dry run that is under way, the topics that it would have created."""


class WriteInDryRun(Refused):
    """A request would have changed something."""


class StartInDryRun(BaseException):
    """Ends a function that starts these parts. `except Exception` lets it pass."""

    def __init__(self, parts: Iterable[object]) -> None:
        self.parts = list(parts)


@contextmanager
def dry_run() -> Iterator[set[str]]:
    """Begin a dry run, and yield the topics that the application asks to create."""
    ACTIVE.append(set())
    try:
        yield ACTIVE[-1]
    finally:
        ACTIVE.pop()


def check_request(api: Api, request: object) -> None:
    if api.name not in _READS and getattr(request, "mode", "") != "look":
        raise WriteInDryRun(f"A plan changes nothing, so the request {api.name} is not sent.")


def end_dry_run_at(*parts: object) -> None:
    """Call this before parts start."""
    if ACTIVE:
        raise StartInDryRun(parts)
