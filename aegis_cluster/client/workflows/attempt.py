"""One attempt at a workflow: stores what its `Run` decides, starts its steps, and suspends it.

The rule it protects: whatever goes wrong here is raised to the worker, and never to the workflow.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.client.subscriptions.failures import begin_in_users_code, in_one_line
from aegis_cluster.client.subscriptions.job_terms import PermanentError
from aegis_cluster.client.subscriptions.postponing import Postpone
from aegis_cluster.client.tasks.task import Task
from aegis_cluster.client.workflows import failures
from aegis_cluster.client.workflows.ancestors import check_can_end
from aegis_cluster.client.workflows.calls import place_of
from aegis_cluster.client.workflows.history import Event
from aegis_cluster.client.workflows.keys import key_of
from aegis_cluster.client.workflows.run import Run, left_ms
from aegis_cluster.client.workflows.running_steps import StepReporter
from aegis_cluster.errors import AegisError, Misuse
from aegis_cluster.wire.messages.tasks import State
from aegis_cluster.wire.messages.workflows import Entry, EntryKind, Suspend

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.client.session import Session
    from aegis_cluster.client.subscriptions.job import Job
    from aegis_cluster.client.workflows.calls import Call, Outcome
    from aegis_cluster.client.workflows.journal import Journal
    from aegis_cluster.client.workflows.replay import Replay

LINGER_S: Final = 1.0
"""A workflow stays in its worker for a timer of asyncio that ends so soon."""
LINGER_MAX_S: Final = 10.0
CHECK_AFTER_MS: Final = 1_000
WATCH_AFTER_S: Final = 0.1
"""Signals are watched for beside a step that takes longer."""
BEGUN_AFTER_S: Final = 0.1
"""The beginning of a step that takes longer is stored. If its worker dies, newer code then has to
try the same step with the same key."""
BEGUN_ENTRIES_MAX: Final = 1_000
"""A longer history needs its space for results."""

log = logging.getLogger(__name__)


class Released(BaseException):
    """Ends an attempt whose task goes back to its queue, and uses no attempt."""

    def __init__(self, suspend: Suspend | None = None) -> None:
        self.suspend = suspend


class Try(NamedTuple):
    """A try of a step or a spawn that has begun."""

    call: Call
    key: str
    begun_at: float
    task: asyncio.Task[Outcome] | None = None


class Attempt:
    """Belongs to the worker's event loop."""

    def __init__(self, session: Session, job: Job, journal: Journal, replay: Replay) -> None:
        message = job.message
        self._session = session
        self._job = job
        self._journal = journal
        self._replay = replay
        self._is_retried = 0 < message.tries < message.delivery_count
        self.run = Run(replay, is_retried=self._is_retried)
        self.requests: deque[Callable[[], Awaitable[object]]] = deque()
        """The calls of the message, such as `progress`, that the code has made."""
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._running: dict[Call, Try] = {}
        self._beginnings: dict[Call, asyncio.TimerHandle] = {}
        self._reporter = StepReporter(message, self._running_steps, self._tasks)
        self._ended: list[tuple[Try, Outcome | BaseException]] = []
        self._woken: asyncio.Future[None] | None = None
        self._watch: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._may_have_news = False
        self._lingers_until = self._loop.time() + LINGER_MAX_S
        self.last_error: Exception | None = None
        """The latest error that a step has passed to the workflow, as it was raised."""

    async def next_event(self, *, only_for_work: bool = False) -> Try | None:
        """Work until the replay has another event, or return a try for the workflow's own thread.
        Raises `Released` once there is nothing to do but wait.

        only_for_work: also return once no step is left.
        """
        run, journal = self.run, self._journal
        await self.send_requests()
        for call in run.take_in(journal.now_ms):
            if (begun := self._running.get(call)) is not None and begun.task is not None:
                begun.task.cancel()
        if self._is_retried:
            await self._skip_outdated_reports()
        while True:
            if self._job.is_interrupted:
                raise asyncio.CancelledError
            if self._ended:
                await self._conclude()
            if self._replay.queue or (only_for_work and not self.has_work):
                return None
            if journal.take_news():
                run.agenda.sort_again()
            if run.end_next(journal.known_ms, journal.now_ms):
                return None
            due_ms, _ = run.agenda.first()
            if run.must_store or self._may_have_news or due_ms <= journal.now_ms:
                await self.store()
            elif run.to_start and not self._has_dropped_steps():
                if journal.is_confirmed:
                    if (inline := self._start()) is not None:
                        return inline
                else:
                    await self.store()
            elif self._running or self._lingers():
                await self._wait((due_ms - journal.now_ms) / 1000)
            else:
                await self._suspend()

    async def send_requests(self) -> None:
        while self.requests:
            await self.requests.popleft()()

    async def store(self) -> None:
        self._may_have_news = False
        entries = self.run.take_unstored(self._journal.now_ms)
        await self._journal.write([(entries, ())])
        self._crash_point("after", entries)

    @property
    def has_work(self) -> bool:
        """Whether a step or a spawn has yet to end."""
        replay, run = self._replay, self.run
        calls = (*replay.new, *run.to_start, *run.agenda)
        is_waiting = any(call.work is not None and not call.is_over for call in calls)
        return is_waiting or bool(self._running or self._ended)

    # ---- steps

    def _has_dropped_steps(self) -> bool:
        """A cancelled step may still act, for example in a thread. What follows must come later."""
        return any(call.is_over for call in self._running)

    def _start(self) -> Try | None:
        self._journal.check_space()
        calls, self.run.to_start = self.run.to_start, []
        for call in calls:
            if call.work is None or call.is_over:
                continue
            is_first = call.kind is EntryKind.STEP and not call.has_begun
            if is_first and self._journal.entries < BEGUN_ENTRIES_MAX:
                beginning = self.run.beginning(call, self._journal.now_ms)
                self._beginnings[call] = self._loop.call_later(
                    BEGUN_AFTER_S, self._store_beginning, call, beginning
                )
            call.has_begun = True
            key = key_of(self._job.message, self._replay, call)
            task = call.work.start(key, self._tasks)
            begun = self._running[call] = Try(call, key, self._loop.time(), task)
            self._reporter.note_change()
            if task is None:
                return begun
            task.add_done_callback(partial(self._task_ended, begun))
        return None

    def _store_beginning(self, call: Call, beginning: Entry) -> None:
        async def store() -> None:
            if call not in self._running or call.is_over:
                return
            with suppress(AegisError):  # the next write finds the same
                await self._journal.write([([beginning], ())])
            self._wake()

        self._tasks.start(store())

    def _running_steps(self) -> list[tuple[str, int, float]]:
        steps = (it for it in self._running.values() if it.call.kind is EntryKind.STEP)
        return [(it.call.name, it.call.occurrence, it.begun_at) for it in steps]

    def _task_ended(self, begun: Try, task: asyncio.Task[Outcome]) -> None:
        if task.cancelled():
            self.try_ended(begun, RuntimeError(f"Something else has cancelled {begun.call}."))
        else:
            self.try_ended(begun, task.exception() or task.result())

    def try_ended(self, begun: Try, outcome: Outcome | BaseException) -> None:
        """outcome: or the trouble that halts the run."""
        del self._running[begun.call]
        if (timer := self._beginnings.pop(begun.call, None)) is not None:
            timer.cancel()
        self._reporter.note_change()
        if not begun.call.is_over:
            self._ended.append((begun, outcome))
        self._wake()

    async def _conclude(self) -> None:
        """Store the results of the tries that have ended, and then act on their failures."""
        ended, self._ended = self._ended, []
        outcomes = [(begun, each) for begun, each in ended if not isinstance(each, BaseException)]
        outcomes = [(begun, outcome) for begun, outcome in outcomes if not begun.call.is_over]
        if results := [(begun, outcome) for begun, outcome in outcomes if outcome.error is None]:
            await self._store_results(results)
        for _, trouble in ended:
            if isinstance(trouble, BaseException):
                raise trouble
        for begun, outcome in outcomes:
            if outcome.error is not None and not self.run.is_stopped:
                self._try_failed(begun, outcome.error)

    async def _store_results(self, results: list[tuple[Try, Outcome]]) -> None:
        journal = self._journal
        now_ms = journal.now_ms
        events = [
            self.run.succeeded(begun.call, outcome, self._took_ms(begun), now_ms)
            for begun, outcome in results
        ]
        entries = [event.entry for event in events]
        self._crash_point("before", entries)
        writes = [
            ([event.entry], each.mail) for event, (_, each) in zip(events, results, strict=True)
        ]
        writes[0][0][:0] = self.run.take_unstored(now_ms)
        await journal.write(writes)
        self._crash_point("after", entries)
        self._replay.queue += [Event(entry, stamp, journal.known_ms) for entry, stamp, _ in events]

    def _took_ms(self, begun: Try) -> int:
        return round((self._loop.time() - begun.begun_at) * 1000)

    def _try_failed(self, begun: Try, error: Exception) -> None:
        call, now_ms = begun.call, self._journal.now_ms
        if isinstance(error, Postpone):
            self.run.pause(call, error, error.delay, now_ms)
        elif not self._pause(call, error):
            self.last_error = error
            self.run.failed(call, error, self._took_ms(begun), now_ms)

    def _pause(self, call: Call, error: Exception) -> bool:
        """Have a failed step tried again. Returns False if that was its last try."""
        assert call.work is not None
        call.failures += 1
        pause_s = None if isinstance(error, PermanentError) else call.work.pause_s(call.failures)
        begin_in_users_code(error)
        text = "Attempt %d of %s of the task %s has failed: %s"
        log.warning(text, call.failures, call, self._job, in_one_line(error), exc_info=error)
        if pause_s is None:
            return False
        self._session.job_failed(str(self._job), error)
        self.run.pause(call, error, pause_s, self._journal.now_ms)
        return True

    async def finish_steps(self) -> None:
        """Store the results of the steps that still run, or the next attempt would repeat them."""
        while self._running or self._ended:
            if self._ended:
                with suppress(Exception):  # the run ends with an earlier error
                    await self._conclude()
            else:
                await self._wait(math.inf)

    async def time_out_steps(self, error: Exception) -> bool:
        """Count a failed try for each step that has run into the job's time limit. Returns whether
        there were any, and all have further tries."""
        calls = [call for call in self._running if call.kind is EntryKind.STEP and not call.is_over]
        self.close()
        if not calls or not all(self._pause(call, error) for call in calls):
            return False
        await self.store()
        return True

    def close(self) -> None:
        self._reporter.close()
        for timer in self._beginnings.values():
            timer.cancel()
        if self._watch is not None:
            self._watch.cancel()
        self._tasks.cancel()

    def _crash_point(self, when: str, entries: list[Entry]) -> None:
        """End the attempt as a crash would, if an application's test wants that here."""
        if (observer := self._session.observer) is None:
            return
        points = (
            (str(self._job), self._replay.number_of_run, when, *place_of(e), e.state)
            for e in entries
        )
        if any([observer.crashes_at(point) for point in points]):  # noqa: C419 - notes them all
            raise Released

    # ---- waiting

    def _lingers(self) -> bool:
        due_ms, call = self.run.agenda.first()
        is_soon = due_ms - self._journal.now_ms <= LINGER_S * 1000
        is_timer = call is not None and call.kind is EntryKind.TIMER
        return is_timer and is_soon and self._loop.time() < self._lingers_until

    async def _wait(self, seconds: float) -> None:
        """Wait until a try has ended, there may be news, or the time has passed."""
        if self._watch is None:
            self._watch = self._loop.call_later(WATCH_AFTER_S, self._begin_watch)
        timer = self._loop.call_later(seconds, self._wake) if seconds < math.inf else None
        self._woken = self._loop.create_future()
        try:
            await self._woken
        finally:
            if timer is not None:
                timer.cancel()

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    def _begin_watch(self) -> None:
        async def watch() -> None:
            with suppress(AegisError):  # the next write finds the same
                await self._journal.until_news()
            self._watch = None
            self._may_have_news = True
            self._wake()

        self._watch = self._tasks.start(watch())

    async def _suspend(self) -> None:
        """Raise `Released`, unless it turns out that there is more to do."""
        agenda, journal = self.run.agenda, self._journal
        if (first := agenda.first())[1] is None:
            raise Misuse(
                "The workflow waits for something that is no durable call, such as a lock, an event"
                " or a thread, so nothing can wake it. Do that in a step, or wait for a signal."
            )
        if self.run.has_unstored:
            await self.store()
        elif not await self._report_deleted_children():
            info = self._session.cluster.metadata.topics.get(self._job.message.topic)
            for name, why in agenda.unfit.items():
                log.warning("The task %s ignores a signal %r: %s", self._job, name, why)
            awaited = agenda.awaited(0 if info is None else info.identity)
            wake_ms = min(first[0], await self._check_joins())
            raise Released(Suspend(journal.news, awaited, left_ms(wake_ms, journal.now_ms)))

    # ---- children

    def _joins(self) -> list[Call]:
        return [call for call in self.run.agenda if call.kind is EntryKind.JOIN]

    async def _check_joins(self) -> float:
        """Raise `Misuse` for a join that can never end. Returns when to look again."""
        again_ms = math.inf
        for join in self._joins():
            for child, blockers in (join.blockers or {}).items():
                if child in self.run.agenda.missing_children(join):
                    await check_can_end(self._session, failures.id_of(child), blockers)
                    now_ms = self._journal.now_ms
                    again_ms = now_ms + max(CHECK_AFTER_MS, now_ms - self._replay.reached_ms)
        return again_ms

    async def _report_deleted_children(self) -> bool:
        """Make up the reports that cannot come, because the topics of their children are gone."""
        agenda, session = self.run.agenda, self._session
        missing = (child for join in self._joins() for child in agenda.missing_children(join))
        if not (others := [child for child in missing if child.topic != self._job.message.topic]):
            return False
        topics = sorted({child.topic for child in others})
        await session.cluster.refresh(topics, session.deadline(None))
        known: Any = session.cluster.metadata.topics
        gone = [c for c in others if c.topic not in known or known[c.topic].identity != c.log]
        for child in gone:
            report = Entry(EntryKind.REPORT, State.EXPIRED.value, children=(child,))
            self._replay.history.reports[child] = Event(report, None, self._journal.known_ms)
        agenda.sort_again()
        return bool(gone)

    async def _skip_outdated_reports(self) -> None:
        """A child that was retried just before its parent may not have reported that yet."""
        reports = self._replay.history.reports
        for child in [child for join in self._joins() for child in join.children]:
            if child in reports and reports[child].entry.name == State.FAILED:
                status = await Task(self._session, failures.id_of(child)).status()
                if status.state in ("waiting", "running", "retrying", "succeeded"):
                    del reports[child]
                    self.run.agenda.sort_again()
