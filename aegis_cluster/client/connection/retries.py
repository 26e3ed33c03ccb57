"""The one loop that repeats a request until its deadline, whoever is asked.

The rules it protects: the caller learns whether the request may have been executed, and the best
reason that any node gave. And no try comes earlier than a node has asked for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.client.connection.failures import is_transient, more_informative
from aegis_cluster.client.connection.in_flight import IN_FLIGHT
from aegis_cluster.errors import AegisError, OutcomeUnknown, StreamHeld

RETRY_BACKOFF: Final = Backoff(0.02, 0.5, factor=1.5)
"""The pauses between the attempts of one request."""
RETRY_HELD: Final = Backoff(0.003, 0.05, factor=1.5)
"""The pauses while a transaction holds an event stream, which usually takes a few milliseconds."""
HELD_S: Final = 0.001
"""The pause of a write while a new subscriber of its engine looks up the end of the topic."""
RESTART_BACKOFF: Final = Backoff(0.5, 0.5)
"""The pause before work begins again whose request has failed until its deadline."""


@dataclass(slots=True)
class FailedAttempts:
    """The failed attempts of one request.

    best: the failure that explains most.
    is_unsure: whether a try got no reply, so that it may have taken effect.
    """

    count: int = 0
    last: AegisError | None = None
    best: AegisError | None = None
    is_unsure: bool = False


async def retry_until[T](
    deadline: float,
    ask: Callable[[FailedAttempts], Awaitable[T]],
    late: Callable[[FailedAttempts], AegisError],
    *,
    passes: Callable[[AegisError], bool] = is_transient,
    is_read: bool = False,
    knows_repeats: bool = True,
    before_again: Callable[[FailedAttempts], Awaitable[None]] | None = None,
) -> T:
    """Call `ask` until it succeeds, or raises an error for which `passes` is false.

    late: returns the error to raise at the deadline.
    is_read: whether the request changes nothing, so that a lost reply does no harm.
    knows_repeats: whether nodes recognise a repeated request. If they do not, a refusal after a
        lost reply becomes `OutcomeUnknown`, because the first request may have succeeded.
    before_again: called after each pause; its errors end the attempts.
    """
    now = asyncio.get_running_loop().time
    failures = FailedAttempts()
    pauses: dict[Backoff, RetryDelays] = {}
    # Count the request, so that a test can wait for it.
    with IN_FLIGHT.get():
        while now() < deadline:
            try:
                return await ask(failures)
            except AegisError as error:
                if not passes(error):
                    if failures.is_unsure and not knows_repeats:
                        raise OutcomeUnknown(
                            f"An earlier attempt was not answered, and now: {error}", now=str(error)
                        ) from error
                    raise
                failures.count = failures.count + 1
                failures.last = error
                failures.is_unsure |= isinstance(error, OutcomeUnknown) and not is_read
                if failures.best is not None and now() >= deadline:
                    # An attempt that was cut short says less.
                    failures.best = more_informative(error, failures.best)
                else:
                    failures.best = more_informative(failures.best, error)
            backoff = RETRY_HELD if isinstance(failures.last, StreamHeld) else RETRY_BACKOFF
            await pauses.setdefault(backoff, RetryDelays(backoff, deadline)).wait(failures.last)
            if before_again is not None and now() < deadline:
                await before_again(failures)
    verdict = late(failures)
    raise verdict from (verdict.__cause__ if verdict is failures.best else failures.best)


async def retry_transient[T](attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeat an attempt for as long as its failures are transient."""
    while True:
        try:
            return await attempt()
        except AegisError as error:
            if not is_transient(error):
                raise
            await asyncio.sleep(RESTART_BACKOFF.pause_s(0, error))
