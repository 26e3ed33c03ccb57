"""Tries the function of a step, or enqueues a child, and encodes the outcome."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.client import user_functions
from aegis_cluster.client.tasks.results import decode_value, encode_value
from aegis_cluster.client.user_functions import is_async, keep_finished_result
from aegis_cluster.client.workflows.calls import Decoded, Outcome
from aegis_cluster.client.workflows.outputs import CURRENT_STEP, Step, mail_for
from aegis_cluster.errors import CorruptRecord, Misuse, UnsupportedPayload
from aegis_cluster.host import python_internals
from aegis_cluster.wire.messages.tasks import key_named
from aegis_cluster.wire.messages.workflows import Address

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine
    from contextvars import Context

    from aegis_cluster.background.task_queue.signature import TaskSignature
    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.client.session import Session
    from aegis_cluster.client.tasks.planned import PlannedTask

TRIES_DEFAULT: Final = 100
"""With the default delays, they take about thirteen hours."""


class Retries(NamedTuple):
    """tries: 0: no limit."""

    tries: int
    delays: Backoff

    def replaced(self, tries: int, delay_ms: int | None) -> Retries:
        """Return them with these options, of which 0 or None leaves one as it is."""
        delays = self.delays
        if delay_ms is not None:
            delays = Backoff(delay_ms / 1000, max(delay_ms / 1000, delays.longest_s))
        return Retries(tries or self.tries, delays)


def on_worker_loop(session: Session, work: Coroutine[Any, Any, Any]) -> Any:
    """Return a coroutine to code on the worker's event loop, and its result to a thread."""
    assert session.home is not None
    if python_internals.running_loop() is session.home.loop:
        return work
    return asyncio.run_coroutine_threadsafe(work, session.home.loop).result()


def decode_result(signature: TaskSignature, data: bytes) -> Decoded:
    return Decoded(*signature.decode_stored_result(decode_value(data)))


@dataclass(slots=True)
class StepWork:
    """The function of a step, with its arguments.

    has_changed: returns whether these differ from what they were at the call.
    is_inline: the workflow's thread calls it, since that may have a database connection.
    """

    session: Session
    name: str
    function: Callable[[], Any]
    signature: TaskSignature
    has_changed: Callable[[], bool]
    retries: Retries
    is_inline: bool
    context: Context = field(default_factory=copy_context)

    def pause_s(self, failures: int) -> float | None:
        tries, delays = self.retries
        return None if 0 < tries <= failures else delays.pause_s(failures - 1)

    def start(self, key: str, tasks: Tasks) -> asyncio.Task[Outcome] | None:
        if self.is_inline:
            return None
        return tasks.start_awaited(self._try(key), context=self.context.copy())

    async def _try(self, key: str) -> Outcome:
        step = self._step(key)
        CURRENT_STEP.set(step)
        try:
            if is_async(self.function):
                result = await user_functions.call(keep_finished_result, self.function)
            else:
                result = await user_functions.resolve(await _in_thread(self.function))
                keep_finished_result(result, self.function)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it is the outcome
            return self._failed(error)
        finally:
            step.is_over = True
        return self._succeeded(step, result)

    def try_here(self, key: str) -> Outcome:
        step = self._step(key)
        token = CURRENT_STEP.set(step)
        try:
            result = keep_finished_result(user_functions.begin(self.function), self.function)
            if inspect.isawaitable(result):
                result = on_worker_loop(self.session, user_functions.resolve(result))
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it is the outcome
            return self._failed(error)
        finally:
            step.is_over = True
            CURRENT_STEP.reset(token)
        return self._succeeded(step, result)

    def _step(self, key: str) -> Step:
        return Step(self.session, self.name, key, lambda work: on_worker_loop(self.session, work))

    def _failed(self, error: Exception | SystemExit) -> Outcome:
        if isinstance(error, Misuse):
            raise error
        self._check_arguments()
        if isinstance(error, SystemExit):
            return Outcome(error=RuntimeError(f"The step has called exit({error.code!r})."))
        return Outcome(error=error)

    def _succeeded(self, step: Step, result: object) -> Outcome:
        self._check_arguments()
        what = f"result of the step {self.name!r}"
        try:
            data = encode_value(self.signature.encode_result(result), what)
            ignored = decode_result(self.signature, data).ignored
        except (CorruptRecord, UnsupportedPayload) as error:
            raise UnsupportedPayload(f"The {what} cannot be stored. {error}") from error
        return Outcome(data, ignored, step.mail)

    def _check_arguments(self) -> None:
        if self.has_changed():
            raise Misuse(
                f"The arguments of the step {self.name!r} have changed while it ran, which a replay"
                " would not see. Let it return the new value instead, or give it a copy."
            )


async def _in_thread(function: Callable[[], Any]) -> Any:
    """A thread cannot be stopped, so a cancellation takes effect only when it has ended."""
    call = partial(copy_context().run, user_functions.begin, function)
    thread = asyncio.get_running_loop().run_in_executor(None, call)
    try:
        return await asyncio.shield(thread)
    except asyncio.CancelledError:
        with suppress(Exception):
            user_functions.abandon(await thread)
        raise


@dataclass(slots=True)
class SpawnWork:
    """plan: returns the task of the child, for a key that is the same in each attempt."""

    session: Session
    plan: Callable[[str], Awaitable[PlannedTask]]

    def pause_s(self, failures: int) -> None:
        return None

    def start(self, key: str, tasks: Tasks) -> asyncio.Task[Outcome]:
        return tasks.start_awaited(self._try(key))

    async def _try(self, key: str) -> Outcome:
        task = await self.plan(key)
        mail = await mail_for(self.session, task)
        return Outcome(mail=[mail], children=(Address(mail.topic, mail.log, key_named(task.name)),))
