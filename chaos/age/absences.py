"""Messages that stay unsettled for weeks, while nobody reads them.

A job of a queue comes back. So does the message of a group, or its reader gets an error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Final

from aegis_cluster.errors import OffsetOutOfRange

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine

DAY_S: Final = 86_400


class Absence:
    """By default, a job is published while its queue has no worker."""

    topic: ClassVar[str] = "unread"
    what: ClassVar[str] = "the job that no worker has seen"
    is_kept: ClassVar[bool] = True
    """Whether the message has to come back, although it is older than the retention."""
    wait_s: ClassVar[int] = 3
    """The time for which a reader that has returned waits for its message."""

    async def leave(self, engine: StreamingEngine) -> None:
        """Leave a message unsettled. The process is killed afterwards."""
        await engine.create_topic(self.topic, retention="7d")
        await self._leave(engine)

    async def _leave(self, engine: StreamingEngine) -> None:
        async with self._reader(engine):
            pass
        await engine.publish(self.topic, "job")

    def _reader(self, engine: StreamingEngine) -> Any:
        return engine.persistent_subscription(self.topic, "workers", dead_letter=self._dead)

    @property
    def _dead(self) -> str:
        return f"{self.topic}.dead"

    async def come_back(self, engine: StreamingEngine) -> str | None:
        """Look for the message, and remove all traces. Returns what is wrong, if anything."""
        has_come, was_notified = False, False
        try:
            async with self._reader(engine) as reader:
                has_come = bool(await reader.poll(timeout=self.wait_s))
        except OffsetOutOfRange:
            was_notified = True
        await self._clean_up(engine)
        await engine.delete_topic(self.topic)
        if self.is_kept:
            return None if has_come else f"{self.what} does not come back"
        return None if has_come or was_notified else f"{self.what} is gone, and nobody was told"

    async def _clean_up(self, engine: StreamingEngine) -> None:
        """Delete what has read the topic."""
        await self._reader(engine).delete()
        await engine.delete_topic(self._dead)

    async def _take(self, engine: StreamingEngine) -> Any:
        await engine.publish(self.topic, "job")
        return await anext(await self._reader(engine).__aenter__())


class Held(Absence):
    topic, what = "held", "the job of a worker that has died"
    wait_s = 33  # simulated nodes wait for the end of its lock, and skipped time does not count

    async def _leave(self, engine: StreamingEngine) -> None:
        await self._take(engine)


class PutOff(Absence):
    topic, what = "put-off", "the job that was put off beyond its retention"

    async def _leave(self, engine: StreamingEngine) -> None:
        await (await self._take(engine)).nack(delay=10 * DAY_S)


class GroupAway(Absence):
    topic, what = "missed", "the message of a group without members"
    is_kept = False

    async def _leave(self, engine: StreamingEngine) -> None:
        await engine.publish(self.topic, "read")
        async with self._reader(engine) as messages:
            await anext(messages)
        await engine.publish(self.topic, "missed")

    def _reader(self, engine: StreamingEngine) -> Any:
        return engine.subscribe(self.topic, group=self.topic, start="earliest")

    async def _clean_up(self, engine: StreamingEngine) -> None:
        await engine.group(self.topic).delete()
