"""Takes the audit events of a gateway to the audit topic, through any broker."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.wire.audit_trail import AuditQueue, event_of
from aegis_cluster.wire.messages.audit import RecordAudit

if TYPE_CHECKING:
    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.security.acl.authorizer import Authorizer
    from aegis_cluster.wire.messages.audit import AuditEntry, Event

EVERY_S: Final = 0.25
ANSWER_S: Final = 5.0


class Auditor:
    """One for each process.

    tasks: their owner ends the sending.
    """

    def __init__(self, cluster: ClusterClient, tasks: Tasks) -> None:
        self._cluster = cluster
        self._tasks = tasks
        self._queue = AuditQueue()

    def record(self, event: Event) -> None:
        """Note an event, without waiting. A cluster that has never used ACLs drops it."""
        self._queue.record(event, self._now_ms())
        self._tasks.once(self, self._send)

    def listen(self, authorizer: Authorizer, listener: str) -> None:
        """Record all that a listener's authorizer reports."""
        authorizer.listeners.append(lambda event: self.record(event_of(event, listener)))

    def _now_ms(self) -> int:
        return int(self._cluster.now() * 1_000)

    async def _send(self) -> None:
        entries: list[AuditEntry] = []
        while entries or self._queue:
            entries = entries or self._queue.take(self._now_ms())
            if entries and await self._hand_over(entries):
                entries = []
            await asyncio.sleep(EVERY_S)

    async def _hand_over(self, entries: list[AuditEntry]) -> bool:
        try:
            await self._cluster.ask_any(RecordAudit(entries), self._cluster.now() + ANSWER_S)
        except AegisError:
            return False
        return True
