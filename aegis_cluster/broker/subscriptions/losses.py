"""Counts the messages of a subscription that retention has removed before they were settled.

The coordinator does not know where the logs of a topic start, so whoever asks says it.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.progress import LogProgress


class RemovedMessages(NamedTuple):
    """The removed messages of one log that no consumer has skipped yet.

    unread: offsets that were never delivered.
    open: messages that were to be delivered again.
    """

    unread: int = 0
    open: int = 0
    parked: int = 0  # failed messages that wait for an operator


def losses_below(
    progress: LogProgress, start: int, is_in_hand: Callable[[int], bool]
) -> RemovedMessages:
    """Count the losses of a log that starts at `start`.

    is_in_hand: whether a running consumer has a message, so that it can still handle it.
    """
    if not start:
        return RemovedMessages()
    opened = [offset for offset in progress.open if offset < start]
    delivered = sum(
        offset >= progress.position and offset not in progress.ahead for offset in opened
    )
    return RemovedMessages(
        progress.unsettled_in(0, start) - delivered,
        sum(not is_in_hand(offset) for offset in opened),
        sum(1 for _ in takewhile(lambda entry: entry[0] < start, progress.parked.after(-1))),
    )
