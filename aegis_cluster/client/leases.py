"""Leases, for jobs that only one process should do at a time.

    async with engine.lease("report", ttl="30s") as lease:
        while lease.is_valid: ...        # write lease.token with every result

Any node accepts the request, and a table that the nodes replicate in memory decides. The holder
measures the lease with its own clock, from the moment before its request. So the lease ends for the
holder before another process can get it, even if the holder's machine sleeps. Inside `async with`
the lease is renewed in time, and released at the end.

The rule it protects: a lease saves work, but does not protect data. A process may be paused after
it has read `is_valid`, and continue when the lease has ended. So it writes the token with its
results: every later lease has a higher one, and the log refuses the lower.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import uuid
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.failure import FirstError, raise_unreported
from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.basics.names import bounded_name
from aegis_cluster.client.connection.cluster import NODE_REPLY_S
from aegis_cluster.client.connection.failures import is_undecided
from aegis_cluster.client.connection.retries import RETRY_BACKOFF, FailedAttempts, retry_until
from aegis_cluster.errors import (
    AegisError,
    LeaseHeld,
    LeaseLost,
    Misuse,
    OutcomeUnknown,
    PeerViolation,
    Unavailable,
)
from aegis_cluster.host.steady_clock import steady_s
from aegis_cluster.limits import (
    LEASE_HOLDER_SHARE,
    LEASE_NAME_CHARS_MAX,
    LEASE_TTL_MS_MAX,
    LEASE_TTL_MS_MIN,
)
from aegis_cluster.wire.messages.records import LeaseAction

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Seconds, Timeout
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.messages.records import LeaseState

TTL_S_DEFAULT: Final = 10.0
RENEWALS_PER_TTL: Final = 4
RELEASE_S: Final = 2.0
_RENEW_AGAIN: Final = Backoff(0.25, 0.25)
_LOOK_S: Final = 1.0
"""The longest delay of `lost` after the machine has slept."""

log = logging.getLogger(__name__)


class Lease:
    """A lease, made by `engine.lease`. As an async context manager it renews itself. If it is
    lost meanwhile, and the holder never learns of that, the end of the block raises `LeaseLost`."""

    def __init__(
        self, leases: Leases, name: str, holder: str, token: int, *, ttl: Seconds, until: float
    ) -> None:
        self.name = name
        self.holder = holder
        self.token = token
        """Higher than that of every earlier lease; write it with your results."""
        self.ttl = arguments.seconds(ttl, "ttl")
        self._leases = leases
        self._until = until
        self._ended = asyncio.Event()
        self._failure = FirstError(f"The renewal of {name!r}", log)
        self._is_end_known = False
        self._tasks = Tasks(self._failure.report)

    @property
    def is_valid(self) -> bool:
        """Whether this process may do the job at this moment."""
        lasts = self._lasts()
        self._is_end_known |= not lasts
        return lasts

    def _lasts(self) -> bool:
        return not self._ended.is_set() and steady_s() < self._until

    def check(self) -> None:
        """Raise `LeaseLost` unless the lease is valid."""
        if not self.is_valid:
            raise LeaseLost(f"The lease of {self.name!r} has ended; acquire it again.")

    async def lost(self) -> None:
        """Wait until the lease has ended."""
        while self.is_valid:
            left_s = max(0.0, self._until - steady_s())
            await is_set_within(self._ended, min(left_s, _LOOK_S))

    async def renew(self, *, timeout: Timeout = None) -> None:
        """Extend the lease. Raises `LeaseLost`, and the errors of `acquire` if no node can decide.

        timeout: default: its `ttl`.
        """
        self.check()
        if not await self._renewed(self.ttl if timeout is None else arguments.seconds(timeout)):
            self._is_end_known = True
            raise self._loss()

    def _loss(self) -> LeaseLost:
        return LeaseLost(f"The lease of {self.name!r} has ended, or another holder has it now.")

    async def _renewed(self, timeout: float) -> bool:
        asked_at = steady_s()
        reply = await self._leases.ask("renew", self, timeout)
        if reply.outcome != "granted":
            self._ended.set()
            return False
        # As a safety margin, the holder uses only this fraction of the TTL.
        self._until = max(self._until, asked_at + LEASE_HOLDER_SHARE * self.ttl)
        return True

    async def release(self, *, timeout: Seconds = RELEASE_S) -> None:
        """Release the lease. It is no longer valid after this call, even if no node answers."""
        was_valid = self._lasts()
        self._tasks.cancel()
        self._ended.set()
        if was_valid:
            await self._leases.ask("release", self, timeout)

    async def __aenter__(self) -> Self:
        if self._tasks:
            raise Misuse("This lease is kept already.")
        self._tasks.start(self._keep(), name=f"lease {self.name}")
        return self

    async def __aexit__(self, kind: object = None, *_: object) -> None:
        await self._tasks.close()
        with contextlib.suppress(AegisError):  # without an answer it ends by itself
            await self.release()
        if not self._is_end_known:
            # Raise the loss of the lease, unless the block raises an error of its own.
            raise_unreported(kind, self._failure)

    async def _keep(self) -> None:
        pause_s = self.ttl / RENEWALS_PER_TTL
        while self._lasts():
            await asyncio.sleep(min(pause_s, max(0.0, self._until - steady_s())))
            try:
                if self._lasts():
                    await self._renewed(max(0.0, self._until - steady_s()))
            except AegisError as error:
                pause_s = _RENEW_AGAIN.pause_s(0, error)
            else:
                pause_s = self.ttl / RENEWALS_PER_TTL
        self._failure.report(self._loss())


class Leases:
    """Acquires leases of one cluster."""

    def __init__(self, cluster: ClusterClient) -> None:
        self._cluster = cluster

    async def acquire(
        self,
        name: str,
        *,
        ttl: Seconds = TTL_S_DEFAULT,
        holder: str | None = None,
        wait: bool = False,
        timeout: Seconds,
    ) -> Lease:
        """Acquire the lease for the job `name`.

        ttl: the time after which it ends without a renewal, 5 s to 5 minutes.
        holder: a name for `aegis cluster status`; a unique suffix is added.
        wait: wait for the end of another lease, as long as `timeout` allows.

        Raises `LeaseHeld`, which names the holder; `OutcomeUnknown` if this process may have got
        the lease, which then ends by itself; `Unavailable` or `NotReady` if no node can decide in
        time.
        """
        ttl = arguments.seconds(ttl, "ttl")
        if not LEASE_TTL_MS_MIN <= ttl * 1000 <= LEASE_TTL_MS_MAX:
            allowed = f"{LEASE_TTL_MS_MIN / 1000:g} to {LEASE_TTL_MS_MAX / 1000:g} seconds"
            raise Misuse(f"A lease lasts {allowed}, not {ttl:g}.")
        mark = uuid.uuid4().hex
        name = bounded_name(arguments.name(name, "name"), bytes_max=LEASE_NAME_CHARS_MAX)
        who = (
            bounded_name(holder, f"#{mark[:12]}", bytes_max=LEASE_NAME_CHARS_MAX)
            if holder
            else mark
        )
        deadline = self._cluster.deadline_in(arguments.seconds(timeout))
        pauses = RetryDelays(RETRY_BACKOFF, deadline)
        while True:
            lease = Lease(self, name, who, 0, ttl=ttl, until=0.0)
            asked_at = steady_s()
            reply = await self.ask("acquire", lease, deadline - self._cluster.now())
            if reply.outcome == "granted":
                until = asked_at + LEASE_HOLDER_SHARE * ttl
                return Lease(self, name, who, reply.token, ttl=ttl, until=until)
            if not wait or self._cluster.now() >= deadline:
                raise _held(name, reply)
            await pauses.wait()

    async def ask(self, action: str, lease: Lease, timeout: Seconds) -> LeaseState:
        """Send a request to one node after the other. It may be repeated, because it contains the
        holder and the token. It is for this package."""
        ttl_ms = int(lease.ttl * 1000)
        request = LeaseAction(action, lease.name, lease.holder, lease.token, ttl_ms)
        cluster = self._cluster
        deadline = cluster.deadline_in(arguments.seconds(timeout))

        async def ask(failures: FailedAttempts) -> LeaseState:
            endpoints = cluster.metadata.control_endpoints()
            if not endpoints:
                raise Unavailable("No node of the cluster is known.")
            endpoint = endpoints[failures.count % len(endpoints)]
            return await cluster.ask(endpoint, request, min(deadline, cluster.now() + NODE_REPLY_S))

        return await retry_until(deadline, ask, partial(_late, cluster), passes=is_undecided)


class PendingLease:
    """The result of `engine.lease`. `async with` acquires the lease, renews it and releases it.
    `await` only acquires it."""

    def __init__(self, acquire: Callable[[], Coroutine[Any, Any, Lease]]) -> None:
        self._acquire = acquire
        self._kept: Lease | None = None

    def __await__(self) -> Generator[Any, None, Lease]:
        return self._acquire().__await__()

    async def __aenter__(self) -> Lease:
        self._kept = await self._acquire()
        return await self._kept.__aenter__()

    async def __aexit__(self, *raised: object) -> None:
        kept = self._kept
        self._kept = None
        if kept is not None:
            await kept.__aexit__(*raised)


def _late(cluster: ClusterClient, failures: FailedAttempts) -> AegisError:
    if failures.is_unsure:
        why = f"{failures.best}{cluster.unreachable_hint()}"
        return OutcomeUnknown(f"No node could tell what became of the lease: {why}")
    if isinstance(failures.best, Unavailable):
        return Unavailable(f"{failures.best}{cluster.unreachable_hint()}", **failures.best.details)
    return failures.best or Unavailable("The deadline passed before a node could be asked.")


def _held(name: str, reply: LeaseState) -> AegisError:
    if reply.outcome != "held":
        return PeerViolation(f"A node gave an unknown answer about a lease: {reply.outcome!r}.")
    left_s = reply.left_ms / 1000
    return LeaseHeld(
        f"{reply.holder} does {name!r}, for {left_s:.1f} s more unless it renews.",
        holder=reply.holder,
        left_s=left_s,
    )
