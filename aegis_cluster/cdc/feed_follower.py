"""Reads a feed in a background task, which restarts after temporary failures."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, Self

from aegis_cluster.basics.backoff import Backoff, Pauses
from aegis_cluster.basics.failure import Failure, end_block
from aegis_cluster.basics.tasks import Tasks
from aegis_cluster.client.connection.acl_advice import advising
from aegis_cluster.client.connection.failures import is_passing
from aegis_cluster.client.health import Health
from aegis_cluster.client.started import Started
from aegis_cluster.errors import AegisError, Misuse
from aegis_cluster.wire.messages.reports import Report

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.wire.messages.reports import Subject

log = logging.getLogger(__name__)
LOOK_S: Final = 0.5
"""The timeout of one poll for records, in seconds."""
RESTARTS: Final = Backoff(1.0, 1.0)


class FeedFollower:
    """Follows a feed while its `async with` block runs. Subclasses implement `_follow`."""

    _passing: tuple[type[AegisError], ...] = ()
    """Temporary errors, in addition to those of an outage."""
    _subject: Subject

    def __init__(self, engine: StreamingEngine, feed: str) -> None:
        self.on_progress: Callable[[], None] = lambda: None
        """Called when a poll's changes are done, even if there were none."""
        self.on_trouble: Callable[[AegisError], None] = lambda _: None
        """Called with a temporary error, before the next attempt."""
        self._engine, self._feed = engine, feed
        self._failure = Failure(repr(self).strip("<>"), log)
        self._trouble = ""
        self._tasks = Tasks(self._failure.report)
        self._running: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of feed {self._feed}>"

    async def __aenter__(self) -> Self:
        """Start to follow the feed. Raises the errors of `_open`."""
        if self._running is not None:
            raise Misuse(f"This {type(self).__name__} is in use already.")
        try:
            with self._engine.session.reporter.starting(self._subject, self._as_report):
                async with self._advising():
                    await self._open()
        except BaseException:
            await self.close()
            raise
        self._failure.clear()
        self._failure.unseen = self._engine.session.failures
        self._running = self._tasks.start(self._run(), name=f"cdc {self._feed}")
        return self

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        await self.close()
        end_block(kind, self._failure)

    async def close(self) -> None:
        """Stop following the feed. Committed work stays."""
        self._running = None
        await self._tasks.close()

    async def stopped(self) -> None:
        """Wait until it stops. Raises the error that stopped it."""
        if self._running is not None:
            await asyncio.wait([self._running])
            self._failure.check()

    wait = stopped

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether it follows the feed, or stands by for another process."""
        ended = "" if self._tasks else f"{self._failure.name} is not running."
        return Health.of(self._failure.reason or ended or self._trouble)

    @asynccontextmanager
    async def _in_background(self, engine: StreamingEngine) -> AsyncIterator[Started]:
        async with self:
            yield Started(self.stopped, self.healthy)

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        raise NotImplementedError

    def _as_report(self) -> Report:
        return Report("waiting" if self._trouble else "running", self._trouble)

    def _progressed(self) -> None:
        self._trouble = ""
        self.on_progress()

    async def _run(self) -> None:
        try:
            reported = self._engine.session.reporter.running(self._subject, self._as_report)
            with self._engine.session.work.having(self), reported:
                await self._keep_following()
        except Exception as error:  # noqa: BLE001 - the top of this task
            self._failure.report(error)

    async def _keep_following(self) -> None:
        pauses = Pauses(RESTARTS)
        while True:
            try:
                async with self._advising():
                    await self._follow()
            except AegisError as error:
                if not is_passing(error) and not isinstance(error, self._passing):
                    raise
                log.info("%s of feed %s begins again: %s", type(self).__name__, self._feed, error)
                self._trouble = f"{self._failure.name} waits: {error}"
                self._engine.session.reporter.error(self._subject, error)
                self.on_trouble(error)
            await pauses.wait()

    def _advising(self) -> AbstractAsyncContextManager[None]:
        return advising(self._engine.cluster, "consumer", topic=[self._feed])

    async def _open(self) -> None:
        """Prepare to follow the feed. It is called once, on entering."""

    async def _follow(self) -> None:
        raise NotImplementedError
