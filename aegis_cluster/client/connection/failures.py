"""Decides which failures are transient, and which of several explains most.

The rule it protects: the error at a deadline has the best reason that any node gave, although the
last attempt is usually cut short by that deadline.
"""

from __future__ import annotations

from aegis_cluster.errors import (
    AegisError,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    RequestTimeout,
    Throttled,
    Unauthorized,
    Unavailable,
    WrongCluster,
)


def is_transient(error: BaseException) -> bool:
    """Whether a request that may be repeated can succeed later."""
    return isinstance(error, OutcomeUnknown) or (isinstance(error, AegisError) and error.retriable)


def is_undecided(error: AegisError) -> bool:
    """Whether the node has not decided about the request, so that another one may."""
    return isinstance(error, NotLeader | NotReady | OutcomeUnknown | Throttled | Unavailable)


def more_informative(known: AegisError | None, new: AegisError) -> AegisError:
    """The failure that explains more; the new one if they are alike."""
    return new if known is None or _weight(new) >= _weight(known) else known


def is_node_reply(error: AegisError) -> bool:
    """Whether the error is the reply of a node, and not its silence."""
    return not isinstance(error, Unavailable | OutcomeUnknown | RequestTimeout)


def _weight(error: AegisError) -> int:
    if isinstance(error, WrongCluster | Unauthorized):
        return 4
    if isinstance(error, NotLeader):
        # One that names the leader only refers to the node that has the reason.
        return 0 if error.details.get("leader") else 2
    return 3 if is_node_reply(error) else 1
