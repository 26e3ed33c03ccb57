"""The records in which workers publish how far the results of their SQL views have come.

`runtime.view_progress` writes them to a compacted topic, and `freshness` reads them.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition

KEY_OF_REQUEST: Final = "request"
"""The key of the records by which waiters ask the workers to check their sources."""


class ViewProgress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The offset up to which the results of one task are visible.

    log: the id of its partition's log, which changes if its topic is created again.
    commit: the LSN, sequence, transaction id and time of the last visible source commit.
    generation: the version of the topology that its worker runs.
    held: for each view that shows an earlier result, how far that has come.
    others: how far the other views have come then. The task's own fields are those of the view that
        is furthest behind, since release 0.5 reads no others.
    error: why a held view has failed; empty if it is just behind.
    failed_at, failed_in: the offset up to which it is known to fail, and the generation.
    is_computed, current_ms: whether the source database runs the view's query, and the time as of
    which that result is current.
    confirmed: the last request of a waiter for which the view has checked its source's definitions
        and the clock; None if it answers no requests.
    is_paced: its worker gathers changes, until a waiter sends a request.
    """

    log: int
    offset: int
    commit: list[Any] | None = None
    generation: int = 0
    held: dict[str, ViewProgress] = {}
    others: ViewProgress | None = None
    error: str = ""
    failed_at: int = -1
    failed_in: int = 0
    is_computed: bool = False
    current_ms: int | None = None
    confirmed: int | None = None
    is_paced: bool = False

    def of_view(self, name: str) -> ViewProgress:
        return self.held.get(name) or self.others or self


def decoded(value: Any) -> ViewProgress | None:
    with suppress(msgspec.DecodeError, TypeError):  # any client may write there
        return msgspec.json.decode(value, type=ViewProgress)
    return None


def key_of_task(partition: TopicPartition) -> str:
    """Return the key of a task's `ViewProgress`."""
    return f"task {partition}"


def key_of_view(name: str) -> str:
    """Return the key of the topics whose tasks feed a view, each after those that write to it."""
    return f"view {name}"


def key_of_query(name: str) -> str:
    """Return the key of a view's query, for people."""
    return f"query {name}"
