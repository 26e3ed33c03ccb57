"""Reads a change feed in a background task, which restarts after temporary failures."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Self

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.failure import FirstError
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.connection.failures import is_transient
from aegis_cluster.client.health import Health
from aegis_cluster.client.service import ScopedTask
from aegis_cluster.errors import AegisError, Misuse
from aegis_cluster.wire.messages.reports import Report

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.wire.messages.reports import ConsumerIdentity

log = logging.getLogger(__name__)
POLL_TIMEOUT_S: Final = 0.5
RESTARTS: Final = Backoff(1.0, 1.0)


class FeedFollower(ScopedTask):
    """Follows a feed while its `async with` block runs. Subclasses implement `_follow`."""

    _retried_errors: tuple[type[AegisError], ...] = ()
    """Temporary errors, in addition to those of an outage."""
    _subject: ConsumerIdentity

    def __init__(self, engine: StreamingEngine, feed: str) -> None:
        self.on_progress: Callable[[], None] = lambda: None
        """Called when a poll's changes are done, even if there were none."""
        self.on_problem: Callable[[AegisError], None] = lambda _: None
        """Called with a temporary error, before the next attempt."""
        self._engine = engine
        self._feed = feed
        super().__init__(engine, FirstError(f"{type(self).__name__} of feed {feed}", log))
        self._problem = ""

    def __repr__(self) -> str:
        return f"<{self.label}>"

    async def __aenter__(self) -> Self:
        """Start to follow the feed. Raises the errors of `_open`."""
        end_dry_run_at(self)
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

    async def stopped(self) -> None:
        """Wait until it stops. Raises the error that stopped it."""
        if self._running is not None:
            await super().stopped()

    wait = stopped

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether it follows the feed, or stands by for another process."""
        ended = "" if self._tasks else f"{self._failure.name} is not running."
        return Health.of(self._failure.reason or ended or self._problem)

    def _as_report(self) -> Report:
        return Report("waiting" if self._problem else "running", self._problem)

    def _progressed(self) -> None:
        self._problem = ""
        self.on_progress()

    async def _run(self) -> None:
        try:
            reported = self._engine.session.reporter.running(self._subject, self._as_report)
            with self._engine.session.work.having(self), reported:
                await self._keep_following()
        except Exception as error:  # noqa: BLE001 - the top of this task
            self._failure.report(error)

    async def _keep_following(self) -> None:
        pauses = RetryDelays(RESTARTS)
        while True:
            try:
                async with self._advising():
                    await self._follow()
            except AegisError as error:
                if not is_transient(error) and not isinstance(error, self._retried_errors):
                    raise
                log.info("%s of feed %s begins again: %s", type(self).__name__, self._feed, error)
                self._problem = f"{self._failure.name} waits: {error}"
                self._engine.session.reporter.error(self._subject, error)
                self.on_problem(error)
            await pauses.wait()

    def _advising(self) -> AbstractAsyncContextManager[None]:
        return with_acl_hint(self._engine.cluster, "consumer", topic=[self._feed])

    async def _open(self) -> None:
        """Prepare to follow the feed. It is called once, on entering."""

    async def _follow(self) -> None:
        raise NotImplementedError
