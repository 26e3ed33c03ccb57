"""Finds out what the background work of one client has left to do, on its event loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from aegis_cluster.client.read.consumer import TopicConsumer
from aegis_cluster.client.read.idle import is_caught_up
from aegis_cluster.client.session import BackgroundActivity
from aegis_cluster.client.subscriptions.persistent import PersistentSubscription

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition


@dataclass
class EngineState:
    """The pending background work of an engine.

    busy: the names of work that is not done.
    served, polled: the queues that background work consumes, and those that the test itself does.
    due_ms: the time until the next scheduled run, or the end of a delay.
    """

    busy: list[str] = field(default_factory=list)
    served: set[tuple[str, str]] = field(default_factory=set)
    polled: set[tuple[str, str]] = field(default_factory=set)
    due_ms: float = math.inf


async def state_of(session: Session, ends: Mapping[TopicPartition, int]) -> EngineState:
    state = EngineState()
    for work in list(session.work):
        if not await work._is_idle(ends):  # noqa: SLF001
            state.busy.append(work.label)
        state.due_ms = min(state.due_ms, work._due_in_ms())  # noqa: SLF001
    for user, function in list(session.users.items()):
        if isinstance(user, PersistentSubscription):
            (state.served if user.runner or function else state.polled).add((user.topic, user.name))
            if user.runner and user.runner.is_busy:  # a handler may go on after its `ack`
                state.busy.append(f"a task of {user.topic}")
        elif function and isinstance(user, TopicConsumer):
            if not await is_caught_up(user, ends):
                state.busy.append(function)
            due_s = min(user.buffer.delayed.values(), default=math.inf)
            state.due_ms = min(state.due_ms, 1000 * (due_s - session.cluster.now()))
        elif function and isinstance(user, BackgroundActivity) and not await user._is_idle(ends):  # noqa: SLF001
            state.busy.append(function)
    return state


async def pass_event_time(session: Session) -> None:
    """Let processors close the windows that only wait for their `idle_timeout`."""
    await asyncio.gather(*(work._end_idle_timeout() for work in session.work))  # noqa: SLF001


async def skip(session: Session, ms: int) -> None:
    """Shorten the delays of `nack` that subscribers keep themselves."""
    for user in session.users:
        if isinstance(user, TopicConsumer) and (delayed := user.buffer.delayed):
            delayed |= {partition: due_s - ms / 1000 for partition, due_s in delayed.items()}
            user.buffer.reader().wake()
