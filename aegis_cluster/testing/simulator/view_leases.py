"""The lease service for simulated clients.

In a real cluster, the nodes' supervisors keep leases in a replicated table, the cluster view. A
simulation runs no supervisors.

The idea: clients run the real code that asks for, renews and releases leases. Each request reaches
the real lease table at one simulated moment, and some answers are lost.
"""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import OutcomeUnknown
from aegis_cluster.node.view.leases import LeaseTable
from aegis_cluster.security.acl.model import Kind, Operation, Permission
from aegis_cluster.testing.simulator.scheduler import MS
from aegis_cluster.wire.messages.records import LeaseState

if TYPE_CHECKING:
    from aegis_cluster.client.leases import Lease, Leases
    from aegis_cluster.testing.simulator.scheduler import Scheduler

WAY_S: Final = 0.02
"""The longest time that a request, or its answer, takes."""
LOST: Final = 0.05
"""The share of answers that are lost."""


class ViewLeases:
    """One lease table for all programs of a simulation."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._table = LeaseTable()

    async def ask(self, leases: Leases, action: str, lease: Lease, timeout: float) -> LeaseState:
        """Replaces `Leases.ask`."""
        cluster = leases._cluster  # noqa: SLF001
        permission = Permission(Operation.READ, Kind.GROUP, lease.name)
        await cluster.check_acls([permission], cluster.deadline(timeout))
        await asyncio.sleep(random.random() * WAY_S)
        table = self._table
        now_ms = self._scheduler.now_us // MS
        name = lease.name
        holder = lease.holder
        token = lease.token
        ttl_ms = int(lease.ttl * 1000)
        outcome = table.apply(action, name, holder, token, ttl_ms, now_ms=now_ms, epoch=1)
        if random.random() < LOST:
            await asyncio.sleep(timeout)
            raise OutcomeUnknown("No node could tell what became of the lease.")
        await asyncio.sleep(random.random() * WAY_S)
        return LeaseState(*outcome)
