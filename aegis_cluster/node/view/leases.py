"""Leases with fencing tokens, for jobs that one process at a time should run.

The idea: a pure table that only commands of the replicated log change, and whose time is the log's
own clock (`table`). A lease avoids duplicate work. It cannot prevent two processes from believing
that they hold it, because one of them may be paused. So each grant has a higher token than all
earlier ones, and a holder writes its token where the log can compare it.

The rule it protects: measured by their own clocks, two holders never have a valid lease at the same
time. A holder counts from before its request and stops after `LEASE_HOLDER_SHARE` of the requested
time. The table counts from the grant and adds the possible error of its clock (`TICK_MS_MAX`)
before it gives the lease to another.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple

from aegis_cluster import limits

TICK_MS_MAX: Final = 1_500
"""The longest step of the table's clock, which may be this far ahead at a grant."""
TOKEN_EPOCH_BITS: Final = 24
"""A token consists of the epoch in which it was granted and a counter of this many bits."""

GRANTED: Final = "granted"
HELD: Final = "held"
LOST: Final = "lost"
RELEASED: Final = "released"
REFUSED: Final = "refused"


class Lease(NamedTuple):
    """The holder of a lease, and its end on the table's clock."""

    holder: str
    token: int
    expires_ms: int


class LeaseResult(NamedTuple):
    """The result of a request.

    holder, left_ms: the current holder, and the least time for which it keeps the lease. For `HELD`
        the holder is another process.
    """

    kind: str
    token: int = 0
    holder: str = ""
    left_ms: int = 0


@dataclass(slots=True)
class LeaseTable:
    """All leases. Times are in milliseconds on the table's clock."""

    held: dict[str, Lease] = field(default_factory=dict)
    last_token: int = 0

    def apply(
        self,
        action: str,
        name: str,
        holder: str,
        token: int,
        ttl_ms: int,
        *,
        now_ms: int,
        epoch: int,
    ) -> LeaseResult:
        if action == "acquire":
            return self.acquire(name, holder, ttl_ms, now_ms=now_ms, epoch=epoch)
        if action == "renew":
            return self.renew(name, holder, token, ttl_ms, now_ms=now_ms)
        return self.release(name, holder, token)

    def acquire(
        self, name: str, holder: str, ttl_ms: int, *, now_ms: int, epoch: int
    ) -> LeaseResult:
        """Grant the lease unless another has it. Asking again returns the same token."""
        self.expire(now_ms)
        lease = self.held.get(name)
        if lease is not None and lease.holder != holder:
            return LeaseResult(HELD, 0, lease.holder, lease.expires_ms - now_ms)
        if lease is None and len(self.held) >= limits.LEASES_MAX:
            return LeaseResult(REFUSED)
        return self._grant(
            name, holder, lease.token if lease else self._token(epoch), now_ms, ttl_ms
        )

    def renew(self, name: str, holder: str, token: int, ttl_ms: int, *, now_ms: int) -> LeaseResult:
        """Extend a lease. Returns `LOST` if it has ended, even if nobody else has it."""
        self.expire(now_ms)
        lease = self.held.get(name)
        if lease is None or (lease.holder, lease.token) != (holder, token):
            return LeaseResult(LOST)
        return self._grant(name, holder, token, now_ms, ttl_ms)

    def release(self, name: str, holder: str, token: int) -> LeaseResult:
        """End a lease early. Returns `LOST` if `holder` no longer had it."""
        lease = self.held.get(name)
        if lease is None or (lease.holder, lease.token) != (holder, token):
            return LeaseResult(LOST)
        del self.held[name]
        return LeaseResult(RELEASED)

    def expire(self, now_ms: int) -> None:
        """Remove leases that have ended."""
        ended = [name for name, lease in self.held.items() if lease.expires_ms <= now_ms]
        for name in ended:
            del self.held[name]

    def _grant(self, name: str, holder: str, token: int, now_ms: int, ttl_ms: int) -> LeaseResult:
        # A delayed repeat must not shorten a lease that was extended since.
        before = self.held.get(name)
        expires_ms = max(before.expires_ms if before else 0, now_ms + ttl_ms + TICK_MS_MAX)
        self.held[name] = Lease(holder, token, expires_ms)
        return LeaseResult(GRANTED, token, holder, expires_ms - now_ms)

    def _token(self, epoch: int) -> int:
        """Return a token higher than all earlier ones.

        This holds even if all replicas have lost their state, because epochs (leaders' terms) then
        start from the time of day (`replica`).
        """
        self.last_token = max(self.last_token + 1, epoch << TOKEN_EPOCH_BITS)
        return self.last_token
