"""A worker: calls a handler for each message of a subscription, and settles it by the outcome.

The rules it protects:
- A message is acknowledged only after its handler has returned in time.
- A job that has timed out stays locked until its handler, threads and programs have ended.
- A worker takes no more messages than it can begin at once, so only those lose an attempt in a
  crash.
- A suspect message, which may have killed a worker, runs alone. So it takes no others along into
  the dead letters.

A job is one call of the handler, and is late once a time limit or a cancellation interrupts it.
A job's terms are its time limit and retry options, and `rules` are the subscription's settings.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks, report_failure_of
from aegis_cluster.basics.options import plain_value
from aegis_cluster.basics.quantities import duration_text
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client import tracing
from aegis_cluster.client.subscriptions.declining import Declined
from aegis_cluster.client.subscriptions.handlers import ThreadCall, Threads
from aegis_cluster.client.subscriptions.hooks import HOOKS, await_in_hooks, call_in_hooks
from aegis_cluster.client.subscriptions.isolation import JobIsolation
from aegis_cluster.client.subscriptions.job import CURRENT_JOB, Job
from aegis_cluster.client.subscriptions.job_outcomes import JobOutcomes
from aegis_cluster.client.subscriptions.job_terms import (
    JobOptions,
    RunConfig,
    task_options,
)
from aegis_cluster.client.subscriptions.leftovers import OrphanedWork
from aegis_cluster.client.subscriptions.lock_keeper import Wakeup, keep_locks
from aegis_cluster.client.subscriptions.postponing import Postpone
from aegis_cluster.client.subscriptions.settling import EXPIRE, EXTEND
from aegis_cluster.client.subscriptions.subtasks import SubtaskWaits
from aegis_cluster.client.subscriptions.time_limits import TimeLimits, interrupt, interrupt_thread
from aegis_cluster.client.user_functions import (
    begin,
    call,
    is_async,
    keep_finished_result,
    keep_result,
)
from aegis_cluster.errors import AegisError, LockLost, Unavailable
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.task_header import TaskHeader, function_in

if TYPE_CHECKING:
    import psutil

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.holdings import MessageLock
    from aegis_cluster.client.subscriptions.session import SubscriptionSession
    from aegis_cluster.wire.messages.subscriptions import OpenReply

GRACE_S: Final = 1.0
"""The time that a handler has to end after it was interrupted. Then it counts as stuck."""
BLOCKED_S: Final = 5.0
"""If a time limit has not taken effect after this time, a handler blocks the event loop."""
STUCK_MAX: Final = 100
"""A worker ends when it has left so many stuck handlers behind."""
DOUBT_S: Final = 600.0
"""Where nobody can replace the process, a job waits so long for work that may not be its own."""
HELD_BACK_S: Final = 5.0
"""If a suspect holds back other queues for this time, they need another process."""

log = logging.getLogger(__name__)


class TimeLimitExceeded(Exception):
    """The error of a job whose handler was interrupted at its `time_limit`."""

    @classmethod
    def after(cls, limit_s: float) -> TimeLimitExceeded:
        limit = duration_text(round(limit_s * 1000))
        return cls(f"The handler took longer than its time_limit of {limit}.")


class JobWatcher(Protocol):
    """Reports a worker's jobs to the parent process, which can replace this one."""

    def started(self, runner: Runner, subscription: Any) -> None:
        """A worker is about to take its first message."""

    def taken(self, runner: Runner) -> int:
        """Return how many of a worker's slots the processes before this one still use."""

    def admits(self, runner: Runner, job: Job) -> bool:
        """Note that a job begins, or return False if this process takes no more."""

    def limited(self, job: Job, limit_s: float) -> None:
        """A job has another time limit, which begins now."""

    def ended(self, job: Job) -> None:
        """A job has ended, and its worker settles it."""

    def stuck(self, job: Job, error: BaseException) -> None:
        """A job goes on although it was interrupted. Unless it ends, the watcher settles it."""

    def holds_back_queues(self) -> None:
        """A suspect has kept other queues waiting for `HELD_BACK_S`."""

    def programs(self) -> list[psutil.Process]:
        """Return all running programs that this process has started."""


WATCHER: Final[ContextVar[JobWatcher | None]] = ContextVar("watcher", default=None)


class Runner:
    """Runs a handler on the messages of one consumer.

    for_thread: returns a message with blocking calls.
    report: gets the error that ends the worker.
    """

    def __init__(
        self,
        engine: Session,
        handler: Callable[[Any], Any],
        config: RunConfig,
        for_thread: Callable[[Any], Any],
        report: Callable[[BaseException], None] = lambda _: None,
    ) -> None:
        self._report = report
        self._engine = engine
        self._handler = handler
        self._for_thread = for_thread
        self._threads = None if is_async(handler) else Threads()
        self._concurrency: int = plain_value(config, "concurrency", 1)
        self.time_limit_s: float = plain_value(config, "time_limit", math.inf) / 1000
        self.retries = config.retries
        self.function_options: Mapping[str, TaskHeader] = {}
        """The options of a `TaskQueue`'s functions, by name."""
        self._watcher = WATCHER.get()
        self._loop = asyncio.get_running_loop()
        self._leftovers = OrphanedWork(None if self._watcher is None else self._watcher.programs)
        engine.isolation = engine.isolation or JobIsolation()
        self._isolation: JobIsolation = engine.isolation
        self._consumer: SubscriptionSession
        self._held: dict[MessageLock, Job] = {}
        """The jobs that are not settled yet, without stuck ones."""
        self._running: dict[Job, None] = {}
        self._stuck: dict[Job, bool] = {}
        """The jobs that go on after their grace, and whether each is still locked."""
        self._changed = asyncio.Event()
        """Set when a handler has ended, or a job is settled."""
        self._lock_wakeup = Wakeup()
        self._stopping = asyncio.Event()
        self._is_aborted = False
        self._failure: BaseException | None = None
        self._warning = RepeatedWarning(log)
        self._time_limits = TimeLimits(
            engine,
            self._running,
            GRACE_S,
            terms=self._terms,
            on_stuck=self._leave_behind,
            on_restart=None if self._watcher is None else self._watcher.limited,
        )
        self._handlers = Tasks(self.break_down)
        self.subtasks = SubtaskWaits(self._running, self._concurrency, self._changed.set)
        self._outcomes = JobOutcomes(engine, self._terms, self._forget, self.break_down)

    # ---- for the subscription

    async def run(self, consumer: SubscriptionSession, subscription: object) -> None:
        """Handle messages until `stop`, `abort` or an error of the subscription."""
        self._consumer = consumer
        self._outcomes.consumer = consumer
        consumer.owes_letters = True  # it writes the pending dead letters when it closes
        consumer.loader.on_undecodable = self._engine.job_failed
        consumer.on_cancelled = self._cancel
        if self._watcher is not None:
            self._watcher.started(self, subscription)
        background = self._engine.background
        keeping = background.spawn(
            keep_locks(background, consumer, self._locks_at, self._lock_wakeup)
        )
        report_failure_of(keeping, self.break_down)
        try:
            with self._isolation.joined(self):
                await self._until_stopped()
            if self._failure is not None:
                raise self._failure
        finally:
            try:
                await self.abort()
            finally:
                keeping.cancel()

    async def _until_stopped(self) -> None:
        async with background_tasks(
            self._stopping.wait(), self._feed(), on_failure=self.break_down
        ) as tasks:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if self._isolation.owner is self:
                await self._until_idle()  # its suspect stays alone
        self._stopping.set()
        self.pause()
        await self._until_idle()

    def stop(self) -> None:
        """Take no further messages. Any thread or signal handler may call this."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._stopping.set)

    def break_down(self, error: BaseException) -> None:
        """Report an error now. `run` raises it after the running jobs, which may take long."""
        if self._failure is None:
            self._failure = error
            if self._watcher is None or self._held:  # otherwise the watcher is about to log it
                self._report(error)
        self._stopping.set()

    @property
    def is_stopping(self) -> bool:
        return self._stopping.is_set()

    async def abort(self) -> None:
        """Interrupt the handlers, and give their messages back without counting the attempt."""
        self._stopping.set()
        if not self._is_aborted:
            self._is_aborted = True
            self._time_limits.close()
            for job in self._running:
                interrupt(job)
        try:
            if stuck := self._stuck_locks():
                await self._consumer.abandon(stuck)
            if self._held:
                async with background_tasks(self._until_idle()) as idle:
                    await asyncio.wait(idle, timeout=GRACE_S)
        finally:
            self._let_go()

    def _let_go(self) -> None:
        self._outcomes.acknowledge()
        for job in list(self._running):
            self._report_end(job)
            self._outcomes.give_back(job)
        self._running.clear()
        self._held.clear()
        self._changed.set()
        self._handlers.cancel()
        self._outcomes.cancel()
        if self._threads is not None:
            self._threads.close()

    def settled(self, locks: Iterable[MessageLock]) -> None:
        """Note that the program settles these messages itself. Raises `LockLost`."""
        for lock in locks:
            if lock in self._held:
                self._held[lock].is_settled = True
            elif lock in self._stuck_locks():
                raise LockLost("The task has failed at its time_limit, so it cannot be settled.")

    def check_wait(self, job: Job, key: object) -> None:
        """Raise `Deadlock` if a job cannot wait for a task of this queue that has this key."""
        self.subtasks.check(job, key, self.opened.rules, self._consumer.max_in_flight)

    @property
    def problem(self) -> str:
        """The reason why the worker is not healthy; "" if it is."""
        if self._stuck:
            return self._stuck_in_words()
        return "The worker is stopping." if self._stopping.is_set() else ""

    # ---- for the watcher, and the workers of other queues

    @property
    def opened(self) -> OpenReply:
        return self._consumer.opened

    @property
    def has_ended(self) -> bool:
        return self._is_aborted and not self._running

    @property
    def is_busy(self) -> bool:
        return bool(self._held)

    def wake(self) -> None:
        """Look for free slots again. Any thread may call this."""
        with suppress(RuntimeError):  # the event loop is closed
            self._loop.call_soon_threadsafe(self._changed.set)

    def pause(self) -> None:
        self._consumer.pause()

    def resume(self) -> None:
        if not self._stopping.is_set():
            self._consumer.resume()

    async def drain(self) -> None:
        """Wait until a paused worker has no message that could lose an attempt."""
        await self._until_idle()
        await self._consumer.until_given_back()

    # ---- taking messages

    async def _feed(self) -> None:
        consumer = self._consumer
        while not (consumer.is_closed or self._stopping.is_set()):
            while (free := self._free_slots()) <= 0:
                await self._until_changed()
            messages = await consumer.next(free, None, skips_suspects=True)
            if len(self._running) >= self._concurrency and self._free_slots() <= 0:
                # A job has taken back the slot that it had lent.
                consumer.put_back([(message.lock, message) for message in messages])
                continue
            self._begin(messages)
            if not messages and not consumer.is_closed:
                await self._run_suspect()

    def _free_slots(self) -> int:
        taken = 0 if self._watcher is None else self._watcher.taken(self)
        free = self._concurrency - len(self._running) - taken
        return 1 if free <= 0 and self.subtasks.need_a_slot else free

    async def _run_suspect(self) -> None:
        consumer = self._consumer
        must_wait = self._isolation.is_busy
        if must_wait:
            self.pause()  # an idle process may take it
        timer = self._loop.call_later(HELD_BACK_S, self._holds_back_queues)
        try:
            async with self._isolation.alone(self):
                if self._stopping.is_set():
                    return
                self.resume()
                deadline = self._loop.time() + (consumer.renewal_interval_s if must_wait else 0)
                self._begin(await consumer.next(1, deadline), is_suspect=True)
                await asyncio.sleep(0 if self._held or must_wait else consumer.renewal_interval_s)
                await self._until_idle()
        finally:
            timer.cancel()

    def _holds_back_queues(self) -> None:
        if self._watcher is not None and len(self._isolation.members) > 1:
            self._watcher.holds_back_queues()

    def _begin(self, messages: Sequence[Any], *, is_suspect: bool = False) -> None:
        if self._stopping.is_set() or self._isolation.owner not in (None, self):
            self._consumer.give_back([message.lock for message in messages])
            return
        threads = threading.enumerate()
        for message in messages:
            job = self._held[message.lock] = Job(message, threads)
            if self.function_options and message.task is not None:
                job.defaults = self._defaults_for(message)
            self._running[job] = None
            job.task = self._handlers.start_awaited(self._work(job, is_suspect))
        self._lock_wakeup.notify()

    def _defaults_for(self, message: Any) -> TaskHeader | None:
        """Return the options of a call's function, unless the call has brought its own."""
        own: TaskHeader = message.task.header
        known = self.function_options.get(function_in(message.headers) or "")
        limits = own.terms.time_limit_ms, own.terms.retry_delay_ms
        if known is None or own.max_deliveries or limits != (None, None):
            return None
        # The coordinator knows only the queue's limit.
        most = self.opened.rules.max_deliveries or known.max_deliveries
        return known._replace(max_deliveries=min(known.max_deliveries, most))

    async def _until_changed(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _until_idle(self) -> None:
        while self._held:
            await self._until_changed()

    # ---- one job

    async def _work(self, job: Job, is_suspect: bool) -> None:
        error: BaseException | None = None
        try:
            is_counted = not is_suspect or await self._is_counted(job)
            if not (is_counted and (self._watcher is None or self._watcher.admits(self, job))):
                del self._running[job]
                self._outcomes.give_back(job)
                return
            limit_s = self.time_limit_s
            if (task := job.message.task) is not None:
                if job.is_cancelled or self._consumer.loader.has_expired(task):
                    self._leave_out(job)
                    return
                if (job.defaults or task.header).terms.time_limit_ms is not None:
                    limit_s = self._terms(job).time_limit_s
            CURRENT_JOB.set(job)
            self._time_limits.start(job, limit_s)
            if self._threads is not None:
                error = await self._in_thread(job, self._threads)
            elif HOOKS:
                job.result = await call(keep_result, await_in_hooks, self._handler, job.message)
            else:
                job.result = await call(keep_finished_result, self._handler, job.message)
        except KeyboardInterrupt:
            raise
        except BaseException as raised:
            if isinstance(raised, GeneratorExit) and asyncio.current_task(self._loop) != job.task:
                raise  # not from the handler: this coroutine is being closed
            error = raised
        if error is not None or job.is_late:
            await self._wait_for_leftovers(job, error)
        if job in self._running:
            self._end(job, error)
        elif not self._is_aborted and self._stuck.pop(job, False):
            self._held[job.message.lock] = job
            self._running[job] = None
            self._end(job, error)
        self.subtasks.pass_on_slots()
        del job.task  # its context refers to the job, and a cycle would need the collector

    async def _wait_for_leftovers(self, job: Job, error: BaseException | None) -> None:
        """Wait for the work that a failed handler has left behind."""
        if not (job.is_late or self._is_aborted) and self.opened.rules.ordered:
            with suppress(asyncio.CancelledError):  # by its time limit, or by `abort`
                await self._leftovers.wait_for_calls(job)
        if job.is_late and not self._is_aborted:
            deadline = self._loop.time() + DOUBT_S if self._watcher is None else math.inf
            with suppress(asyncio.CancelledError):
                await self._leftovers.wait_for_all(job, error, deadline)

    async def _is_counted(self, job: Job) -> bool:
        """Have the coordinator count an attempt before it ends this process."""
        try:
            await self._outcomes.settle(EXTEND, [job.message.lock])
        except AegisError:
            return False
        return True

    async def _in_thread(self, job: Job, threads: Threads) -> BaseException | None:
        """Run a handler in a thread. Return the handler's exception, because a coroutine cannot
        raise `StopIteration`."""
        handler = partial(self._call_plain, job.message.task is not None)
        job.call = ThreadCall(handler, self._for_thread(job.message))
        result, error = await threads.submit(job.call.run)
        job.call = None
        if result is not None and inspect.isawaitable(result):  # `lambda job: send(job, mailer)`
            awaited = result
            result = await await_in_hooks(lambda _: awaited, job.message)
        job.result = result
        return error

    def _call_plain(self, keeps_result: bool, message: Any) -> object:
        """Call the handler in its thread. The event loop encodes the result some time later."""
        handler = self._handler
        result = begin(call_in_hooks, handler, message) if HOOKS else begin(handler, message)
        keep_finished_result(result, handler)
        return copy_value(result) if keeps_result else result

    def _terms(self, job: Job) -> JobOptions:
        rules = self.opened.rules
        usual = JobOptions(self.time_limit_s, self.retries, rules.max_deliveries, rules.dead_letter)
        return usual.replaced(*task_options(job))

    def _leave_out(self, job: Job) -> None:
        """End a task that was cancelled, or has expired, before its handler has begun."""
        del self._running[job], job.task
        self._report_end(job)
        locks = [job.message.lock]
        self._outcomes.settle(EXPIRE, locks).add_done_callback(lambda _: self._forget(locks))
        self._changed.set()

    def _cancel(self, positions: Collection[tuple[int, int]]) -> list[MessageLock]:
        """Interrupt the handlers of cancelled tasks, and return the locks of all that are here.

        A handler in a blocking call keeps its slot, and is stuck only after its time limit.
        """
        jobs = [
            job for job in (*self._held.values(), *self._stuck) if job.message.lock[:2] in positions
        ]
        for job in jobs:
            job.is_cancelled = True
            if job.message.task is not None:
                job.message.task.is_cancelled = True
            if job in self._running and job.begun and not job.is_late:
                self._time_limits.interrupt_early(job)
        return [job.message.lock for job in jobs]

    def _end(self, job: Job, error: BaseException | None) -> None:
        """Settle a job by the outcome of its handler."""
        del self._running[job]
        self._changed.set()
        self._report_end(job)
        job.due = math.inf
        if job.is_cancelled:
            log.info("The task %s was cancelled, and its handler has ended.", job)
            self._outcomes.acknowledge_soon(job)
        elif isinstance(error, Postpone) and not job.is_settled:
            self._outcomes.postpone_soon(job, error.delay)
        elif job.is_late:
            self._outcomes.fail_soon(job, self._late(job, error))
        elif isinstance(error, Declined):
            self._outcomes.decline(job, str(error))
        elif error is not None and self._is_aborted:
            self._outcomes.give_back(job)
        elif error is not None:
            self._outcomes.fail_soon(job, error)
        elif job.is_settled:
            self._forget([job.message.lock])
        elif job.result is None or job.message.task is None:
            self._outcomes.acknowledge_soon(job)
        else:
            self._outcomes.acknowledge_with_result(job)

    def _report_end(self, job: Job) -> None:
        if self._watcher is not None:
            self._watcher.ended(job)

    def _forget(self, locks: Iterable[MessageLock]) -> None:
        for lock in locks:
            self._held.pop(lock, None)
        self._changed.set()

    # ---- jobs that do not end

    def _late(self, job: Job, cause: BaseException | None) -> TimeLimitExceeded:
        """The error of a late job.

        cause: what has ended the handler, and shows where.
        """
        error = TimeLimitExceeded.after(self._terms(job).time_limit_s)
        error = TimeLimitExceeded("The task was cancelled.") if job.is_cancelled else error
        return error.with_traceback(None if cause is None else cause.__traceback__)

    def _leave_behind(self, job: Job) -> None:
        """Go on without a job that does not end. It fails once it, or its process, has ended."""
        del self._running[job]
        job.due, error = math.inf, self._late(job, None)
        if job.call is not None:
            error.add_note(f"It could not be interrupted here:\n{job.call.stack().rstrip()}")
            interrupt_thread(job)
        else:
            error.add_note(
                "Its handler, or a thread or program that it may have started, kept running."
            )
        if tracing.tracer is not None:
            tracing.tracer.end_job(job, error)
        self._stuck[job] = self._watcher is not None or self._has_successor(job)
        if self._stuck[job]:
            text = "The task %s does not end after its %s, and stays locked until it does."
            log.warning(text, job, _cause_of(job), exc_info=error)
            self._forget([job.message.lock])
        else:
            self._changed.set()
            self._outcomes.fail_soon(job, error)
        if self._watcher is not None:
            self._watcher.stuck(job, error)
        elif len(self._stuck) >= STUCK_MAX:
            self.break_down(Unavailable(f"{self._stuck_in_words()} Start the process again."))

    def _has_successor(self, job: Job) -> bool:
        """Whether the failure of a job would let a retry begin, or the next job of its key."""
        rules = self.opened.rules
        is_last = job.message.delivery_count == self._terms(job).max_deliveries
        return rules.ordered or rules.is_limited or job.is_cancelled or not is_last

    def _stuck_locks(self) -> list[MessageLock]:
        return [job.message.lock for job, is_locked in self._stuck.copy().items() if is_locked]

    def _locks_at(self, now: float) -> list[MessageLock]:
        """The locks to extend. This runs in another thread."""
        held = []
        for lock, job in self._held.copy().items():
            if now < job.due + BLOCKED_S:
                held.append(lock)
            elif self._watcher is None:  # a watcher takes it over, and kills the process
                held.append(lock)
                self._warning.warn(
                    "blocked",
                    f"A handler blocks the event loop beyond the time_limit of the task {job}. Its"
                    " tasks stay locked until it returns, or this process ends.",
                )
        return held if self._is_aborted else held + self._stuck_locks()

    def _stuck_in_words(self) -> str:
        first, *others = self._stuck
        more = f", like {len(others)} more" if others else ""
        return f"The handler of the task {first} does not end after its {_cause_of(first)}{more}."


def _cause_of(job: Job) -> str:
    return "cancellation" if job.is_cancelled else "time_limit"
