"""The state of a topic's schedules, in the event store `aegis.schedules.TOPIC`.

Each schedule is a stream that keeps only its newest event. A further stream lists their names.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster.background.scheduling.ticks import ScheduleState
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.basics.topic_roles import SCHEDULES, SCHEDULES_PREFIX
from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.client.topics import TopicConfig, create_topic
from aegis_cluster.event.model import Event, ExpectedVersion
from aegis_cluster.event.store import EventStore
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.wire.descriptions import EVENT_STORE

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.outgoing import Outgoing

NAMES: Final = "names"

log = logging.getLogger(__name__)


class StoredSchedule(NamedTuple):
    """A schedule as it was read.

    leader_ms: the time by the clock of the node, if the node reports it.
    """

    state: ScheduleState | None
    version: int
    leader_ms: int | None


@dataclass(frozen=True, slots=True)
class ScheduleDescription:
    """A schedule as the cluster has it.

    missed: which missed runs are published: "latest", "all", or none ("skip").
    is_overdue: no process has published `next` in time.
    """

    topic: str
    name: str
    cron: str | None
    timezone: str
    every: str | None
    missed: str
    next: datetime
    last: datetime | None
    last_skipped: datetime | None
    is_overdue: bool


class ScheduleStore:
    """The schedules that publish to one topic."""

    def __init__(self, engine: StreamingEngine, topic: str) -> None:
        self._engine = engine
        self._topic = topic
        self._events = EventStore(engine, SCHEDULES_PREFIX + topic, partitions=1)

    async def create(self) -> None:
        """Create the store unless it exists. Raises `TopicNotFound` if its topic does not."""
        session = self._engine.session
        name = self._events.topic
        await session.cluster.topic(self._topic, deadline := session.deadline(None))
        if name not in session.cluster.metadata.topics:
            config = TopicConfig(partitions=1, kind=EVENT_STORE)
            await create_topic(session, name, config, deadline, exist_ok=True, role=SCHEDULES)

    async def exists(self) -> bool:
        cluster = self._engine.session.cluster
        await cluster.refresh([self._events.topic], self._engine.deadline(None))
        return self._events.topic in cluster.metadata.topics

    async def require(self, operation: Operation) -> None:
        """Raise `Forbidden` without this permission. A hidden store would seem not to exist."""
        need = Permission(operation, Kind.TOPIC, self._events.topic)
        await self._engine.cluster.check_acls([need], self._engine.deadline(None))

    async def read(self, name: str) -> StoredSchedule:
        page = await self._events._page(_stream(name), None, self._engine.deadline(None))  # noqa: SLF001
        head = page.head
        state = None
        for version, record in page.records:
            state = self._events.decode(_stream(name), version, 0, record).data_as(ScheduleState)
        return StoredSchedule(
            state, ExpectedVersion.NO_STREAM if head.deleted else head.last, head.time_ms
        )

    async def write(
        self, name: str, before: StoredSchedule, state: ScheduleState, messages: Sequence[Outgoing]
    ) -> None:
        """Store a state and publish messages atomically. Raises `WrongExpectedVersion` if another
        process was faster."""
        fields = msgspec.to_builtins(state)
        if not state.version_ms:  # few schedules ever change their timing
            # These fields settle which of two program versions sets the timing.
            del fields["version_ms"], fields["probed_ms"]
        if state.message is None:
            del fields["message"]
        events = {_stream(name): Event("Advanced", fields)}
        if before.state is None:
            await self._events.configure(_stream(name), max_count=1)
            events[NAMES] = Event("Declared", name)
        await self._events.append_many(events, {_stream(name): before.version}, publish=messages)
        if before.state is None and before.version >= 0:
            why = "The retention of %s has deleted the state of %s, which begins again from now."
            log.warning(why, self._events.topic, name)

    async def delete(self, name: str) -> None:
        await self._events.delete(_stream(name))

    async def names(self) -> list[str]:
        return sorted({str(event.data) for event in await self._events.load(NAMES)})

    async def read_all(self) -> dict[str, StoredSchedule]:
        """Return all schedules that were ever stored; a deleted one has no state."""
        names = await self.names()
        return dict(zip(names, await map_concurrently(self.read, names), strict=True))

    async def describe(self) -> list[ScheduleDescription]:
        found = (await self.read_all()).items()
        return [
            _description(self._topic, name, entry.state) for name, entry in found if entry.state
        ]


def _stream(name: str) -> str:
    return f"schedule({name})"


def _description(topic: str, name: str, state: ScheduleState) -> ScheduleDescription:
    timing = state.timing
    return ScheduleDescription(
        topic,
        name,
        cron=timing.cron,
        timezone=timing.timezone,
        every=duration_text(timing.every_ms) if timing.every_ms else None,
        missed=state.policy.missed,
        next=from_ms(state.next_ms),
        last=from_ms(state.last_ms) if state.last_ms else None,
        last_skipped=from_ms(state.skipped_ms) if state.skipped_ms else None,
        is_overdue=now_ms() > state.next_ms + state.policy.grace_ms,
    )


async def scheduled_topics(engine: StreamingEngine) -> list[str]:
    """Return the topics that have or had schedules, as far as this user may see them."""
    names = await engine.list_topics()
    infos = engine.cluster.metadata.topics
    stores = (n for n in names if n.startswith(SCHEDULES_PREFIX) and infos[n].settings.holds_events)
    return [name.removeprefix(SCHEDULES_PREFIX) for name in stores]
