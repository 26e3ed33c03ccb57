"""Keeps a worker in its application's consumer group, and starts and ends its tasks.

Each partition is processed by one worker at a time: a task starts when its state is restored, and
the worker commits before it gives a partition back. However a worker ends, the next one continues
at the last commit.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.failure import FirstError
from aegis_cluster.config import ConsumerSettings
from aegis_cluster.errors import (
    AegisError,
    MemberFenced,
    OutcomeUnknown,
    ProducerFenced,
    TopologyChanged,
    TransactionAborted,
)
from aegis_cluster.stream.deployments.layout import is_outgrown
from aegis_cluster.stream.runtime.needed_fields import needed_fields
from aegis_cluster.stream.runtime.stalls import StallDetector

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscriber import Subscriber
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
    from aegis_cluster.stream.runtime.commits import Committer

T = TypeVar("T")
LOG = logging.getLogger(__name__)
SESSION_TIMEOUT: Final = "10s"
"""A worker without heartbeats for this time loses its partitions. Heartbeats are sent by a thread
of their own, so a slow function does not delay them."""
SESSION_TIMEOUT_EMBEDDED: Final = "2s"
"""If the coordinator dies with the worker, the next one learns only by this timeout that the worker
is gone; otherwise the closed connection shows it at once."""
BACKOFF: Final = Backoff(0.2, 5.0)
START_BACKOFF: Final = Backoff(0.2, 1.0)
RESTORE_S: Final = 600.0
"""The timeout for joining the group, including the restore of the first tasks. An interrupted
restore continues where it stopped."""


class Membership:
    """Joins the group, and joins it again after each transient error, until it is stopped."""

    def __init__(self, tasks: ActiveTasks, committer: Committer) -> None:
        self._tasks = tasks
        self._committer = committer
        tasks.member = self
        self._engine = tasks.engine
        self._group = tasks.application_id
        self.subscriber: Subscriber | None = None
        self._join_timeout: asyncio.Timeout | None = None
        """The timeout of the current wait, which `stop` ends early."""
        timeout = tasks.settings.stall_timeout
        self.stall = StallDetector(
            self._group, None if timeout is None else arguments.seconds(timeout)
        )
        self.started = asyncio.Event()
        self.is_stopping = False
        self.is_outgrown = False
        """Whether it has left, since a grown source needs another topology."""
        self.broken: AegisError | None = None
        """An error that makes everything since the last commit void. The worker raises it."""
        self.failure = FirstError(self._group, LOG, self._engine.session.failures)

    async def run(self, work: Callable[[Subscriber], Awaitable[None]]) -> None:
        """Call `work` whenever the group was joined."""
        pauses = RetryDelays(BACKOFF)
        while not (self.is_stopping or self.is_outgrown):
            commits = self._committer.count
            try:
                await self._join(work)
            except Exception as error:  # noqa: BLE001 - the top of this task; `wait` raises it
                if not _passes(error):
                    self.fail(error)
                    return
                verb = "stops at" if self.is_stopping else "restarts from"
                LOG.warning("%s %s its last commit: %s", self._group, verb, error)
                if self._committer.count > commits:
                    pauses.reset()
                await self.until_stopped(pauses.wait(error))
                await self.until_stopped(self.stall.wait_after_stall())

    def stop(self) -> None:
        self.is_stopping = True
        join_timeout = self._join_timeout
        self._join_timeout = None
        if join_timeout is not None:
            join_timeout.reschedule(asyncio.get_running_loop().time())

    async def confirm(self, partition: TopicPartition) -> None:
        """Ask the group whether this worker still has a partition. Raises `MemberFenced`."""
        if self.subscriber is None or self.subscriber.consumer.membership is None:
            raise MemberFenced("This worker is leaving its group.")
        await self.subscriber.consumer.membership.commits.confirm(
            partition, self._engine.deadline(None)
        )

    def succeed(self, other: Membership) -> None:
        """Take the place of an outgrown membership for those who wait for the worker."""
        self.started = other.started
        self.failure = other.failure
        self.is_stopping = other.is_stopping

    def fail(self, error: BaseException) -> None:
        if isinstance(error, TopologyChanged) and is_outgrown(self._engine, self._tasks.layout):
            self.is_outgrown = True
            self.broken = error
        else:
            self.give_up(error)

    def give_up(self, error: BaseException) -> None:
        self.failure.report(error)
        self.is_stopping = True
        self.started.set()

    async def until_stopped(self, work: Awaitable[T]) -> T | None:
        """Wait for some work. Returns None if the worker is stopped meanwhile."""
        try:
            async with asyncio.timeout(0 if self.is_stopping else None) as self._join_timeout:
                return await work
        except TimeoutError:
            if not self.is_stopping:
                raise
            return None
        finally:
            self._join_timeout = None

    async def _join(self, work: Callable[[Subscriber], Awaitable[None]]) -> None:
        """Join the group and work, until the worker is stopped or an error occurs."""
        tasks = self._tasks
        topology = self._tasks.layout.topology
        tasks.begin_cycle()
        subscriber = self._engine.subscribe(
            topology.task_topics,
            timeout=RESTORE_S,
            group_id=self._group,
            start="earliest",
            delivery_mode="exactly_once",
            session_timeout=self._session_timeout(),
        )
        subscriber.consumer.failure = FirstError(
            f"The consumer of {self._group}", LOG
        )  # `run` handles it
        subscriber.consumer.buffer.fields = needed_fields(topology)
        # The worker tracks unfinished records by itself.
        subscriber.consumer.delivery.tracks_processing = False
        subscriber.consumer.buffer.gate.is_finished = tasks.have_crossed
        subscriber.consumer.may_stay = self._may_stay
        subscriber.on_assigned = self._assigned
        subscriber.on_revoked = self._revoked
        producer = self._committer.connect(subscriber)
        self.subscriber = subscriber
        try:
            await self.until_stopped(producer.__aenter__())
            await self.until_stopped(subscriber.__aenter__())
            if not self.is_stopping:
                self.started.set()
                await work(subscriber)
        finally:
            self.subscriber = None
            self.stall.stop()
            subscriber.on_revoked = None  # processed records were committed above, or must not be
            with suppress(AegisError):
                await subscriber.close()
            with suppress(AegisError):
                await producer.close()
            tasks.drop(list(tasks))
            tasks.begin_cycle()
            self.broken = None

    def _may_stay(self) -> bool:
        """Whether this worker makes progress. The thread of the heartbeats calls this."""
        if self._tasks.files.restoring:
            self.stall.extend()
        if not self.stall.is_stalled():
            return True
        self.broken = MemberFenced("It has exceeded its stall_timeout, and has left its group.")
        return False

    def _session_timeout(self) -> str | None:
        """Return the session timeout; None for the one that the application has configured."""
        configured_ms = self._engine.settings.consumer.session_timeout_ms
        if configured_ms != ConsumerSettings().session_timeout_ms:
            return None
        return SESSION_TIMEOUT_EMBEDDED if self._engine.is_embedded else SESSION_TIMEOUT

    # ---- assigned and revoked partitions

    async def _assigned(self, partitions: list[TopicPartition]) -> None:
        self._tasks.offsets.expect(partitions)
        for partition in partitions:
            try:
                await self._keep_starting(partition)
            except Exception as error:  # noqa: BLE001 - the caller cannot report it
                self.fail(error)

    async def _keep_starting(self, partition: TopicPartition) -> None:
        """Start a task, and retry until it runs: the group assigns a partition only once."""
        pauses = RetryDelays(START_BACKOFF)
        while not self.is_stopping and partition not in self._tasks:
            try:
                if self.subscriber is None:
                    raise MemberFenced("This worker is leaving its group.")
                await self._tasks.start(partition, self.subscriber)
            except MemberFenced as error:
                self.broken = error
                return
            except AegisError as error:
                if not _passes(error):
                    raise
                LOG.warning("%s cannot start the task of %s yet: %s", self._group, partition, error)
                await pauses.wait(error)

    async def _revoked(self, partitions: list[TopicPartition]) -> None:
        async with self._tasks.lock:
            if self._tasks.commit_cycle.changed.intersection(partitions):
                try:
                    await self._committer.commit_or_rewind()
                except AegisError as error:
                    self.broken = error
            self._tasks.drop(partitions)


def _passes(error: Exception) -> bool:
    """Whether to retry after this error."""
    if isinstance(error, MemberFenced | OutcomeUnknown | ProducerFenced | TransactionAborted):
        return True
    return isinstance(error, AegisError) and error.retriable
