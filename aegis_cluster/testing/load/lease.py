"""A lease that should have one holder at a time, from a service that is sometimes wrong.

The idea, as in Jepsen's tests of etcd's locks: each grant has a *token*, higher than all before it.
Holders write with the same producer id and an epoch made from the token, so the log refuses an old
holder as soon as it has a batch of a newer one. The service grants the lease while the old holder
may still believe that it has it, and does not always notify it.

The rule it protects: `checkers.lease_fenced`: after the first batch of a newer holder, the log has
none of an older one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import AegisError, ProducerFenced
from aegis_cluster.testing.load.clients import Producer
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    import random

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.simulator.scheduler import Scheduler
    from aegis_cluster.testing.verdicts.history import Write

EPOCHS_PER_TOKEN: Final = 1_000
"""A producer raises its own epoch after a failure; this keeps it below the epochs of the next
token."""
TOKENS_MAX: Final = 30
"""Epochs have only 16 bits."""


class Holder(Producer):
    """A producer that writes under a lease, and ends when it is fenced."""

    def __init__(self, *, lease: LeaseService, token: int, **rest: Any) -> None:
        self._lease = lease
        self._token = token
        super().__init__(**rest)
        self._history.tokens[self.number] = token

    async def work(self, engine: StreamingEngine) -> None:
        """Publish with the lease's producer id, and with epochs made from the token."""
        if self._lease.producer_id is None:
            number = await engine.cluster.new_producer_id(engine.deadline(None))
            self._lease.producer_id = self._lease.producer_id or number
        sender = engine._own_producer()._accumulator_now().sender  # noqa: SLF001
        sender.first_epoch = self._token * EPOCHS_PER_TOKEN
        sender.producer_id = self._lease.producer_id
        await super().work(engine)

    def ended(self, write: Write, error: AegisError | None) -> None:
        super().ended(write, error)
        if isinstance(error, ProducerFenced):
            self.close()


class LeaseService:
    """Grants the lease to one new holder after another, until `stop`."""

    def __init__(
        self,
        *,
        scheduler: Scheduler,
        rng: random.Random,
        new_holder: Callable[[LeaseService, int], Holder],
        every_us: int,
        write: Callable[[Holder], object],
    ) -> None:
        self.producer_id: int | None = None
        """The producer id of the lease; its first holder gets it from the cluster."""
        self.holders: list[Holder] = []
        """All holders, the newest last."""
        self._scheduler = scheduler
        self._rng = rng
        self._new_holder = new_holder
        self._every_us = every_us
        self._write = write
        self._active = True

    def hand_on(self) -> None:
        """Grant the lease to a new holder. The old one ends a little later, or is not notified."""
        if not self._active or len(self.holders) >= TOKENS_MAX:
            return
        if self.holders and self._rng.random() < 0.5:
            delay_us = self._rng.randrange(300 * MS)
            self._scheduler.after(delay_us, self.holders[-1].close)
        holder = self._new_holder(self, len(self.holders) + 1)
        self.holders.append(holder)
        self._work(holder)
        pause_us = int(self._rng.expovariate(1 / self._every_us)) + MS
        self._scheduler.after(pause_us, self.hand_on)

    def _work(self, holder: Holder) -> None:
        if not self._active or holder.closed:
            return
        self._write(holder)
        self._scheduler.after(self._rng.randrange(5 * MS, 100 * MS), self._work, holder)

    def stop(self) -> None:
        """End all writes under the lease."""
        self._active = False
