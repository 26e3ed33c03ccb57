"""An operator's requests that move replicas and leaders, and their progress."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import (
    ConfigError,
    OutcomeUnknown,
    RequestTimeout,
    Unavailable,
)
from aegis_cluster.wire.messages.base import Message
from aegis_cluster.wire.messages.moves import AskMoves, Moves, NodeRow

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.errors import AegisError
    from aegis_cluster.wire.messages.base import Request


REPLY_S: Final = 8.0
"""Seconds to wait for the controller, which asks all nodes first."""
LOOK_EVERY_S: Final = 0.5
LOOK_S: Final = 10.0


async def ask[R: Message](cluster: ClusterClient, request: Request[R], deadline: float) -> R:
    """Send one of `wire.messages.moves` to the controller. Raises as `ask_controller` does."""
    return await cluster.ask_controller(request, deadline, reply_s=REPLY_S)


async def follow(
    cluster: ClusterClient,
    is_done: Callable[[Moves], bool],
    on_progress: Callable[[Moves | AegisError], None] = lambda _: None,
    deadline: float = math.inf,
) -> Moves:
    """Wait until the moves are done, also through times without a controller.

    on_progress: gets each result of polling before that, or the error.

    Raises `RequestTimeout`.
    """
    while cluster.now() < deadline:
        try:
            moves = await ask(cluster, AskMoves(), min(deadline, cluster.now() + LOOK_S))
        except (OutcomeUnknown, RequestTimeout, Unavailable) as error:
            on_progress(error)
        else:
            if is_done(moves):
                return moves
            on_progress(moves)
        await asyncio.sleep(LOOK_EVERY_S)
    raise RequestTimeout(
        "It is not done yet and continues; `aegis cluster moves` shows the progress."
    )


def node_in(moves: Moves, name: str) -> NodeRow:
    """Return the node with this name or id. A removed one counts if no other has its name."""
    rows = [row for row in moves.nodes if row.name == name]
    rows = rows or [row for row in moves.nodes if str(row.node) == name]
    if not rows:
        raise ConfigError(f"There is no node {name[:100]!r}.")
    return min(rows, key=lambda row: (row.state == "removed", -row.node))


def is_balanced(moves: Moves) -> bool:
    """Whether nothing moves, and no rebalance is due for a new node that is up."""
    is_due = any(row.state == "joining" and row.is_up for row in moves.nodes)
    return not (moves.moves or moves.is_rebalancing or is_due)
