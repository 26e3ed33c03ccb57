"""One attempt at a workflow: its connection to the history, and the way in which it ends.

An attempt is *halted* when its workflow is suspended, or cannot go on. Its function is then
cancelled, and every further durable call too, so that no `except` or `finally` can record anything.

The rule it protects: once a workflow has gone on after a failure or a timeout, that is stored
first. So every later attempt takes the same path.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import msgspec

from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.client.subscriptions.persistent import session_of
from aegis_cluster.client.tasks.histories import HistoryClient, accepted
from aegis_cluster.client.workflows.cleanup import warn_of_cleanup
from aegis_cluster.client.workflows.history import History
from aegis_cluster.client.workflows.timeouts import Timeouts
from aegis_cluster.client.workflows.waiting import Waits, pass_turns
from aegis_cluster.errors import AegisError, LockLost, MessageTooLarge, Misuse, WorkflowChanged
from aegis_cluster.limits import WORKFLOW_BYTES_MAX, WORKFLOW_ENTRIES_MAX
from aegis_cluster.wire.messages.workflows import Suspend, too_long

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.client.subscriptions.persistent import LeasedMessage
    from aegis_cluster.client.workflows.waiting import Wait
    from aegis_cluster.wire.messages.workflows import Entry, Mail, WorkflowReply

CONFIRMED_S: Final = 0.5
"""A step begins only so long after the coordinator has last confirmed the lock."""
WARNING_SHARE: Final = 0.75

log = logging.getLogger(__name__)


class Halt(NamedTuple):
    """Why an attempt ends early. Without an error, its task is released."""

    error: BaseException | None = None
    suspend: Suspend | None = None


class Attempt:
    """The state that the durable calls of one attempt share. It belongs to the event loop.

    main: the task of the workflow's function; None if that blocks.
    """

    def __init__(
        self, session: Session, message: LeasedMessage, job: Job, main: asyncio.Task[Any] | None
    ) -> None:
        self.session = session
        self.message = message
        self.history = History()
        self.waits = Waits(main)
        self.timeouts = Timeouts(self.history, main)
        self._job = job
        self._main = main
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks(self.fail)
        self._client: HistoryClient | None = None
        self._opening = asyncio.Lock()
        self._confirmed_at = -math.inf
        self._news = 0
        """The number of signals and reports that the coordinator has last named."""
        self._writes: set[asyncio.Future[WorkflowReply]] = set()
        self._unstored: list[tuple[Entry, BaseException]] = []
        """The failures after which the workflow has not gone on yet."""
        self._storing: asyncio.Task[None] | None = None
        self._final: list[BaseException] = []
        self._halt: Halt | None = None
        self._has_cancelled_main = False
        self._is_ending = False

    # ---- for durable calls

    async def enter(self) -> None:
        """Prepare for an active call."""
        if self.is_halted:
            await asyncio.sleep(0)  # a loop that swallows cancellations must not block the worker
        self.check()
        if self._client is None:
            await self._open()
        if self.waits.active > 1 or self.waits.waiting:
            await asyncio.sleep(0)  # a call that was just cancelled notes that first
        if self._unstored and self.waits.active > 1:
            await pass_turns()  # the failure may be on its way to end the attempt
        self.check()
        await self._store_failures()

    def check(self) -> None:
        """Cancel the caller if the attempt may record nothing more."""
        if self._halt is not None or self._is_ending or self._job.is_interrupted:
            raise asyncio.CancelledError

    @property
    def is_halted(self) -> bool:
        return self._halt is not None or self._job.is_interrupted

    @property
    def is_released(self) -> bool:
        return self._halt is not None and self._halt.error is None

    async def _open(self) -> None:
        async with self._opening:
            if self._client is not None:
                return
            self.check()
            message = self.message
            consumer = session_of(message.subscription)
            if message.task_id is None:
                raise Misuse(
                    "Durable steps need a task. Enqueue this message instead of publishing it, and"
                    " let only one queue run the tasks of its topic."
                )
            topic = self.session.cluster.metadata.topics.get(message.topic)
            try:
                if consumer is None:
                    raise LockLost("The worker has stopped.")
                queue = (message.topic, message.subscription.name, consumer.opened.token)
                client = await HistoryClient.of(self.session, queue, message.task_id, message.lock)
                asked_at = self._loop.time()
                reply = await client.read()
            except AegisError as error:
                self.stop(error)
            if topic is not None and topic.settings.compacts and not _has_begun(reply):
                why = (
                    f"The topic {message.topic!r} is compacted, so a later task with the same key"
                    " would end this workflow. Give workflows a topic that is not compacted."
                )
                self.stop(self.final(Misuse(why)))
            self.history.load(reply, self._loop.time())
            self._note(reply, asked_at)
            self._client = client

    def _note(self, reply: WorkflowReply, asked_at: float) -> None:
        history = self.history
        was_long = history.entries and _is_long(history)
        self._confirmed_at = max(self._confirmed_at, asked_at)
        self._news = max(self._news, reply.news)
        is_added = 0 < history.entries < reply.entries
        history.entries = max(history.entries, reply.entries)
        history.size = max(history.size, reply.size)
        if is_added and _is_long(history) and not was_long:
            why = too_long(history.entries, history.size)
            log.warning("The history of the task %s is nearly full. %s", self.message.task_id, why)

    async def store(self, entries: Sequence[Entry], mail: Sequence[Mail] = ()) -> None:
        """Add to the history, even if the caller is cancelled. Raises `MessageTooLarge`."""
        assert self._client is not None
        if self._halt is not None:
            raise asyncio.CancelledError
        asked_at = self._loop.time()
        write = self._client.write(entries, mail)
        self._writes.add(write)
        write.add_done_callback(self._written)
        try:
            self._note(accepted(await asyncio.shield(write)), asked_at)
        except AegisError as error:
            self.stop(self.final(error) if isinstance(error, MessageTooLarge) else error)

    def _written(self, write: asyncio.Future[WorkflowReply]) -> None:
        self._writes.discard(write)
        if not write.cancelled():
            write.exception()  # its caller may be gone

    async def confirm(self) -> None:
        """Make sure that a step can be stored, and that no other worker has run it meanwhile."""
        history = self.history
        if history.entries >= WORKFLOW_ENTRIES_MAX or history.size >= WORKFLOW_BYTES_MAX:
            self.stop(self.final(MessageTooLarge(too_long(history.entries, history.size))))
        if self._loop.time() - self._confirmed_at > CONFIRMED_S:
            await self.store(())
        self.check()

    async def catch_up(self, *, asks: bool) -> None:
        """Read new signals and reports.

        asks: also those that the coordinator has not mentioned yet.
        """
        assert self._client is not None
        if asks:
            await self.store(())
        if self._news > self.history.news:
            try:
                reply = await self._client.read()
            except AegisError as error:
                self.stop(error)
            self.history.add_news(reply)
            self.waits.wake()

    def note_failure(self, entry: Entry, error: BaseException) -> None:
        """Have an entry stored if the workflow goes on."""
        self._unstored.append((entry, error))

    async def _store_failures(self) -> None:
        while self._unstored or (self._storing is not None and not self._storing.done()):
            if self._storing is None or self._storing.done():
                entries, errors = zip(*self._unstored, strict=True)
                self._final += errors
                self._storing = self._tasks.start(self.store(entries))
                self._unstored = []
            await asyncio.shield(self._storing)
        self.check()

    def final(self, error: BaseException) -> Any:
        """Note that another attempt would get this error too, and return it."""
        self._final.append(error)
        return error

    async def wait(self, wait: Wait) -> None:
        """Wait until something is over, or is due. The workflow may be suspended meanwhile."""
        while not wait.is_over() and self._loop.time() < wait.until:
            self.check()
            self._tasks.once("idle", self._suspend_when_idle)
            await self.waits.wait(wait)
        self.check()

    # ---- halting

    async def _suspend_when_idle(self) -> None:
        waits = self.waits
        async with background_tasks(self._follow_news(), on_failure=self.fail):
            while self._halt is None:
                await waits.until_idle()
                if self._news > self.history.news or self._unstored:
                    await self.catch_up(asks=False)
                    await self._store_failures()
                    continue
                timeouts = self.timeouts.around(waits.waiting.values())
                first = min(timeouts, key=lambda timeout: timeout.until, default=None)
                if fired := [timeout for timeout in timeouts if timeout.fires_here]:
                    fired[-1].fire()
                elif actions := [wait.on_idle for wait in waits.waiting if wait.on_idle]:
                    actions[0]()
                elif new := [timeout for timeout in timeouts if not timeout.is_stored]:
                    await self.store([timeout.begin(self._loop.time()) for timeout in new])
                elif first is not None and first.until <= self._loop.time():
                    await self.store([first.end()])
                else:
                    self._suspend(math.inf if first is None else first.until)

    async def _follow_news(self) -> None:
        """Wake calls that wait beside a long step."""
        assert self._client is not None
        await asyncio.sleep(CONFIRMED_S / 5)  # most workflows are suspended by then
        with suppress(AegisError):  # the news is also found before a suspension
            while True:
                await self._client.until_news(self.history.news)
                await self.catch_up(asks=True)

    def _suspend(self, at_most_until: float) -> None:
        info = self.session.cluster.metadata.topics.get(self.message.topic)
        awaited, until = self.waits.awaited(0 if info is None else info.identity)
        until = min(until, at_most_until)
        left_s = max(0.0, until - self._loop.time())
        wake_in_ms = None if until == math.inf else math.ceil(left_s * 1000)
        self._begin_halt(Halt(suspend=Suspend(self.history.news, awaited, wake_in_ms)))

    def fail(self, error: BaseException) -> None:
        """End the attempt with an error that the workflow cannot catch."""
        self._begin_halt(Halt(self.final(error) if isinstance(error, WorkflowChanged) else error))

    def stop(self, error: BaseException) -> NoReturn:
        """Like `fail`, for a durable call."""
        self.fail(error)
        raise asyncio.CancelledError

    def crash_point(self, *point: object) -> None:
        """End the attempt as a crash would, if an application's test wants that here."""
        observer = self.session.observer
        if observer is not None and observer.crashes_at((self.message.task_id, *point)):
            self._begin_halt(Halt())
            raise asyncio.CancelledError

    def _begin_halt(self, halt: Halt) -> None:
        if self._halt is not None:
            return
        self._halt = halt
        self.waits.cancel()
        if self._main not in (None, asyncio.current_task()) and not self._is_ending:
            assert self._main is not None
            self._has_cancelled_main = self._main.cancel()

    # ---- its end

    async def end(self, error: BaseException | None) -> bool:
        """Conclude the attempt after its function has ended, with this error or none.

        Returns whether the function's result counts. Raises the error of the attempt.
        """
        self._is_ending = True
        if self._has_cancelled_main and self._main is not None:
            self._main.uncancel()
        self.waits.cancel()
        halt = self._halt
        try:
            if not self._job.is_interrupted:
                # Steps of other branches are finished, or the next attempt would repeat them.
                await self.waits.until_inactive()
                if self._writes:
                    await asyncio.wait(self._writes)
        finally:
            self._tasks.cancel()
        if halt is not None and not self._job.is_interrupted:
            if halt.error is None:
                if halt.suspend is not None:
                    warn_of_cleanup(error)
                data = None if halt.suspend is None else msgspec.msgpack.encode(halt.suspend)
                await self.message.subscription.release(self.message, data)
                return False
            error = halt.error
        if error is None:
            return True
        if self._is_final(error) and not (self._job.is_interrupted or self._job.is_settled):
            await self.message.subscription.nack(self.message, retry=False, reason=error)
        raise error from error.__cause__

    def _is_final(self, error: BaseException) -> bool:
        if isinstance(error, BaseExceptionGroup):
            return any(map(self._is_final, error.exceptions))
        return any(error is known for known in self._final)


def _has_begun(reply: WorkflowReply) -> bool:
    return reply.entries > reply.news


def _is_long(history: History) -> bool:
    shares = (history.entries / WORKFLOW_ENTRIES_MAX, history.size / WORKFLOW_BYTES_MAX)
    return max(shares) >= WARNING_SHARE
