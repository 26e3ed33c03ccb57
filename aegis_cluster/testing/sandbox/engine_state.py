"""Finds out what the background work of one engine has left to do, on that engine's event loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.background import Background, _Part
from aegis_cluster.client.read.idle import is_caught_up
from aegis_cluster.client.read.subscriber import Subscriber
from aegis_cluster.client.subscriptions.persistent import PersistentSubscription
from aegis_cluster.scheduling.schedule import _Ticker

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition

_REQUESTS: Final = tuple(
    f"aegis_cluster.{name}"
    for name in ("engine_calls", "client.connection", "client.publish", "event.store")
)


@dataclass
class EngineState:
    """busy: the names of work that is not done. served, polled: the queues that background work
    consumes, and those that the test itself does. due_ms: the time until the next tick or delay."""

    busy: list[str] = field(default_factory=list)
    served: set[tuple[str, str]] = field(default_factory=set)
    polled: set[tuple[str, str]] = field(default_factory=set)
    due_ms: float = math.inf


async def state_of(session: Session, ends: Mapping[TopicPartition, int]) -> EngineState:
    state = EngineState()
    for work in list(session.work):
        if not await work._is_idle(ends):
            state.busy.append(repr(work).strip("<>"))
        if isinstance(work, _Ticker):
            state.due_ms = min(state.due_ms, work.next_ms - work.now_ms())
    for user, function in list(session.users.items()):
        if isinstance(user, Background):
            state.busy += [part.failure.name for part in user._parts if _is_busy(part)]
        elif isinstance(user, PersistentSubscription):
            (state.served if user._runner or function else state.polled).add(
                (user.topic, user.name)
            )
            if user._runner and user._runner.is_busy:  # a handler may go on after its `ack`
                state.busy.append(f"a job of {user.topic}")
        elif function and isinstance(user, Subscriber):
            if not await is_caught_up(user, ends):
                state.busy.append(function)
            due_s = min(user._buffer._delayed.values(), default=math.inf)
            state.due_ms = min(state.due_ms, 1000 * (due_s - session.cluster.now()))
        elif function and hasattr(user, "_is_idle") and not await user._is_idle(ends):
            state.busy.append(function)
    return state


def _is_busy(part: _Part) -> bool:
    """Whether it starts, or is a function that waits for a request, as before it subscribes."""
    call: Any = part.call
    while frame := getattr(call, "cr_frame", None):
        if frame.f_globals.get("__name__", "").startswith(_REQUESTS):
            return True
        call = call.cr_await
    return part.is_starting and bool(part.tasks) and not part.failure.reason


async def pass_event_time(session: Session) -> None:
    """Let processors close the windows that only wait for their `idle_timeout`."""
    works: list[Any] = [work for work in session.work if hasattr(work, "_end_idle_timeout")]
    await asyncio.gather(*(work._end_idle_timeout() for work in works))


async def skip(session: Session, ms: int) -> None:
    """Shorten the delays of `nack` that subscribers keep themselves."""
    for user in session.users:
        if isinstance(user, Subscriber) and (delayed := user._buffer._delayed):
            delayed |= {partition: due_s - ms / 1000 for partition, due_s in delayed.items()}
            user._buffer.reader().wake()
