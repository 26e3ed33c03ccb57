"""The durable calls of a workflow, on encoded values. Each replays its entry, or makes one."""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec.structs import replace

from aegis_cluster.client.message import to_ms
from aegis_cluster.client.tasks.task import Task
from aegis_cluster.client.workflows import failures
from aegis_cluster.client.workflows.history import Call, place_of
from aegis_cluster.client.workflows.outputs import mail_for, stable_key
from aegis_cluster.client.workflows.waiting import Wait
from aegis_cluster.errors import (
    AegisError,
    CorruptRecord,
    Misuse,
    SignalTimeout,
    TaskCancelled,
    TaskExpired,
    WorkflowChanged,
)
from aegis_cluster.wire.messages.tasks import State, key_named, name_in
from aegis_cluster.wire.messages.workflows import Address, Entry, EntryKind, EntryState

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from aegis_cluster.client.tasks.planned import PlannedTask
    from aegis_cluster.client.workflows.attempt import Attempt
    from aegis_cluster.wire.messages.workflows import Mail

R = TypeVar("R")

WAITS: Final = (EntryKind.SLEEP, EntryKind.WAIT, EntryKind.JOIN)


@dataclass(slots=True)
class RunningStep:
    """A step whose function has to run.

    number: distinguishes its key from those of other steps with its name.
    """

    entry: Entry
    number: int
    idempotency_key: str
    begun_at: float


@dataclass(slots=True)
class _KeyNumbers:
    """The numbers in the keys of the steps with one name. After a failure, the next such step is
    its retry, and gets the same key."""

    used: int = 0
    freed: list[int] = field(default_factory=list)

    def take(self) -> int:
        if self.freed:
            return self.freed.pop()
        self.used += 1
        return self.used - 1


class Execution:
    """The calls of one attempt. They belong to the event loop."""

    def __init__(self, attempt: Attempt) -> None:
        self.attempt = attempt
        self._history = attempt.history
        self._waits = attempt.waits
        self._loop = asyncio.get_running_loop()
        self._numbers: defaultdict[str, _KeyNumbers] = defaultdict(_KeyNumbers)
        self._under_way: Counter[bytes] = Counter()
        """The steps that run, by the digests of their calls."""

    @contextmanager
    def _active(self) -> Iterator[None]:
        self._waits.begin()
        try:
            yield
        finally:
            self._waits.end()

    async def _reach(self, call: Call) -> tuple[Entry, bool]:
        """Return the entry of a call, and whether it is stored. Raises a stored failure."""
        attempt = self.attempt
        try:
            occurrence = self._history.count(call)
        except Misuse as error:
            raise attempt.final(error) from None
        await attempt.enter()
        try:
            stored = self._history.reach(call, occurrence)
        except WorkflowChanged as error:
            attempt.stop(error)
        if call.kind in WAITS:
            await attempt.timeouts.reach((call.kind, (stored or call).name, occurrence))
        if stored is None:
            await self._check_new(call)
            names = {"former": call.former or (), "arguments": call.arguments, "call": call.digest}
            return Entry(call.kind, call.name, occurrence, **names), False  # type: ignore[arg-type]
        if stored.call and self._waits.waiting:
            self._waits.wake()
        if stored.state is EntryState.FAILED:
            raise attempt.final(failures.rebuild_error(stored.value))
        if stored.state is EntryState.ABANDONED:
            await self._abandon_again(call)
        return stored, True

    async def _check_new(self, call: Call) -> None:
        """Stop if a new name repeats a finished step, which no other branch reaches."""
        history = self._history

        def stop() -> None:
            old = history.twin_of(call)
            self.attempt.fail(
                WorkflowChanged(
                    f"The new {call.kind} {call.name!r} makes the same call as {old!r}, which this"
                    " run has finished, and has not reached in this code. If it was renamed, give"
                    f" renamed_from={old!r}; if it has to run again, give renamed_from=(). Then"
                    " retry the task."
                )
            )

        if call.digest and history.twin_of(call) is not None:
            await self.attempt.wait(Wait(lambda: history.twin_of(call) is None, on_idle=stop))

    async def _abandon_again(self, call: Call) -> None:
        """Let the workflow cancel a call as before. If only a timer could, don't wait for that."""
        is_idle = False

        def time_out() -> None:
            nonlocal is_idle
            is_idle = True
            self._waits.wake()

        await self.attempt.wait(Wait(lambda: is_idle, on_idle=time_out))
        raise self.attempt.final(TimeoutError(f"The {call.kind} {call.name!r} has timed out."))

    def _note_failure(self, entry: Entry, error: BaseException) -> None:
        if self.attempt.is_halted:
            return
        entry = replace(entry, signal="", timer_ms=None)
        if isinstance(error, Exception):
            value = failures.encode_error(error)
            self.attempt.note_failure(replace(entry, state=EntryState.FAILED, value=value), error)
        elif isinstance(error, asyncio.CancelledError):
            self.attempt.note_failure(replace(entry, state=EntryState.ABANDONED, value=b""), error)

    @contextmanager
    def _noting_failure(self, entry: Entry) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self._note_failure(entry, error)
            raise

    async def _store(self, entry: Entry, mail: Sequence[Mail] = ()) -> None:
        await self.attempt.store([entry], mail)
        self.attempt.crash_point("after", *place_of(entry), entry.state)

    def _key(self, call: Call, number: int) -> str:
        message = self.attempt.message
        time_ms = message.timestamp and to_ms(message.timestamp)
        task = (message.topic, message.partition, message.offset, time_ms)
        return stable_key(*task, str(call.kind), (call.former or (call.name,))[-1], number)

    # ---- steps

    async def begin_step(self, call: Call) -> bytes | RunningStep:
        """Return the stored result of a step, or else what `end_step` or `fail_step` needs."""
        numbers = self._numbers[call.name]
        number = numbers.take()
        with self._active():
            try:
                entry, is_stored = await self._reach(call)
                if is_stored:
                    return entry.value
                with self._noting_failure(entry):
                    await self.attempt.confirm()
            except BaseException:
                numbers.freed.append(number)
                raise
            self._waits.begin()
        self._under_way[call.digest] += 1
        return RunningStep(entry, number, self._key(call, number), self._loop.time())

    async def end_step(self, step: RunningStep, result: bytes, mail: Sequence[Mail]) -> None:
        """Store the result of a step."""
        entry = self._timed(step)
        entry.value = result
        # An equal step beside it may be interrupted, and must not look like this one renamed.
        entry.call = entry.call if self._under_way[entry.call] == 1 else b""
        try:
            self.attempt.crash_point("before", *place_of(entry))
            await self._store(entry, mail)
        except BaseException as error:
            self.fail_step(step, self.attempt.final(error))
            raise
        self._under_way[step.entry.call] -= 1
        self._waits.end()

    def fail_step(self, step: RunningStep, error: BaseException) -> None:
        self._note_failure(self._timed(step), error)
        self._numbers[step.entry.name].freed.append(step.number)
        self._under_way[step.entry.call] -= 1
        self._waits.end()

    def _timed(self, step: RunningStep) -> Entry:
        return replace(step.entry, took_ms=round((self._loop.time() - step.begun_at) * 1000))

    # ---- waits

    async def _timer(self, entry: Entry, timer_ms: int | None, *, is_stored: bool) -> float:
        """Begin a wait unless it has begun before, and return when it ends."""
        if not is_stored:
            await self._store(replace(entry, state=EntryState.WAITING, timer_ms=timer_ms))
            return math.inf if timer_ms is None else self._loop.time() + timer_ms / 1000
        return self._history.timers.get(place_of(entry), math.inf)

    async def sleep(self, call: Call, for_ms: int) -> None:
        with self._active():
            entry, is_stored = await self._reach(call)
            with self._noting_failure(entry):
                until = await self._timer(entry, for_ms, is_stored=is_stored)
                await self.attempt.wait(Wait(lambda: False, until, sleep=call.name))

    async def wait_for(self, name: str, timeout_ms: int | None, decode: Callable[[bytes], R]) -> R:
        """Return the value of the next signal with this name.

        Raises `SignalTimeout`, and the `CorruptRecord` of `decode` if no signal's value fits.
        """
        with self._active():
            entry, is_stored = await self._reach(Call(EntryKind.WAIT, name))
            if is_stored and entry.state is EntryState.DONE:
                return self._received(entry, decode)
            with self._noting_failure(entry):
                signal = await self._next_signal(entry, timeout_ms, decode, is_stored=is_stored)
            self._history.take_signal(signal)
            ended = replace(entry, signal=signal.signal, timer_ms=None)
            try:
                value = decode(signal.value)
            except CorruptRecord as error:
                # The signal is used up only if the workflow goes on, so a retry can take another.
                failure = failures.encode_error(error)
                failed = replace(ended, state=EntryState.FAILED, value=failure)
                self.attempt.note_failure(failed, error)
                self.attempt.final(error)
                raise
            with self._noting_failure(entry):
                try:
                    await self._store(replace(ended, state=EntryState.DONE))
                except asyncio.CancelledError:
                    self._history.put_back(signal)
                    raise
            return value

    async def _next_signal(
        self,
        entry: Entry,
        timeout_ms: int | None,
        decode: Callable[[bytes], object],
        *,
        is_stored: bool,
    ) -> Entry:
        def fits(value: bytes) -> bool:
            try:
                decode(value)
            except CorruptRecord:
                return False
            return True

        find = partial(self._history.next_signal, entry.name, fits)
        if find() is None:
            until = await self._timer(entry, timeout_ms, is_stored=is_stored)
            await self.attempt.wait(Wait(lambda: find() is not None, until, signal=entry.name))
        if find() is None:
            await self.attempt.catch_up(asks=True)
        if (signal := find()) is None:
            why = f"The signal {entry.name!r} has not come within its timeout."
            raise self.attempt.final(SignalTimeout(why))
        return signal

    def _received(self, wait: Entry, decode: Callable[[bytes], R]) -> R:
        try:
            return decode(self._history.value_of(wait))
        except CorruptRecord as error:
            self.attempt.stop(
                WorkflowChanged(
                    f"This run has received the signal {wait.name!r}, which does not fit the type"
                    f" that it waits for now: {error.__cause__}. Let that type accept it, and retry"
                    " the task."
                )
            )

    # ---- children

    async def spawn(self, call: Call, plan: Callable[[str], Awaitable[PlannedTask]]) -> Address:
        """Enqueue a child once.

        plan: gets a name for it.
        """
        with self._active():
            entry, is_stored = await self._reach(call)
            if is_stored:
                return entry.children[0]
            with self._noting_failure(entry):
                task = await plan(self._key(call, entry.occurrence))
                mail = await mail_for(self.attempt.session, task)
                entry.children = (Address(mail.topic, mail.log, key_named(task.name)),)
                await self._store(entry, [mail])
                return entry.children[0]

    async def join(self, children: Sequence[Address]) -> list[bytes]:
        """Return the results of children, or raise the error of the first one without any."""
        reports = self._history.reports
        outdated: dict[Address, Entry | None] = {}

        def state_of(child: Address) -> str:
            report = reports.get(child)
            return State.WAITING if report is None or report is outdated.get(child) else report.name

        def missing() -> list[Address]:
            return [child for child in dict.fromkeys(children) if state_of(child) == State.WAITING]

        def failed() -> list[Address]:
            return [c for c in children if state_of(c) not in (State.WAITING, State.SUCCEEDED)]

        with self._active():
            name = stable_key(*sorted(child.key for child in children))
            entry, _ = await self._reach(Call(EntryKind.JOIN, name))
            with self._noting_failure(entry):
                while missing() or failed():
                    if not failed():
                        await self._check_topics(missing())
                    wait = Wait(lambda: bool(failed()) or not missing(), missing=missing)
                    await self.attempt.wait(wait)
                    for child in failed():
                        report = reports[child]
                        if not await self._is_retried(child, report):
                            raise self.attempt.final(_error_of(child, report))
                        outdated[child] = report
                return [reports[child].value for child in children]

    async def _check_topics(self, children: Sequence[Address]) -> None:
        """Raise `TaskExpired` for a child whose topic was deleted, so that no report can come."""
        session = self.attempt.session
        others = [child for child in children if child.topic != self.attempt.message.topic]
        if not others:
            return
        topics = sorted({child.topic for child in others})
        await self._or_stop(session.cluster.refresh(topics, session.deadline(None)))
        for child in others:
            info = session.cluster.metadata.topics.get(child.topic)
            if info is None or info.identity != child.log:
                why = f"The child {id_of(child)} is gone, because its topic was deleted."
                raise self.attempt.final(TaskExpired(why, id=id_of(child)))

    async def _is_retried(self, child: Address, report: Entry) -> bool:
        """Whether a child was retried by hand so recently that its next report is on its way."""
        if report.name != State.FAILED:
            return False
        status = await self._or_stop(Task(self.attempt.session, id_of(child)).status())
        return status.state in ("waiting", "running", "retrying", "succeeded")

    async def _or_stop(self, request: Awaitable[Any]) -> Any:
        try:
            return await request
        except AegisError as error:
            self.attempt.stop(error)


def id_of(child: Address) -> str:
    return f"{child.topic}:{name_in(child.key)}"


def _error_of(child: Address, report: Entry) -> AegisError:
    child_id = id_of(child)
    if report.name == State.FAILED or (report.name == State.UNKNOWN and report.value):
        return failures.failure_of_child(child_id, report.value)
    if report.name == State.CANCELLED:
        return TaskCancelled(f"The child {child_id} was cancelled or purged.", id=child_id)
    why = f"The child {child_id} has expired, or its message was skipped or removed."
    return TaskExpired(why, id=child_id)
