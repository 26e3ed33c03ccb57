"""Remembers revoked tasks until a worker meets them.

Celery's workers forget a revocation after three hours, and when they all restart. So the sender of
a revocation stores it, and the worker that gets a task looks it up.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from kombu import serialization

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import Forbidden
from aegis_cluster.integrations.celery.results import Results
from aegis_cluster.integrations.topics import topic_exists

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.envelope import Envelope

KEPT_S: Final = 366 * 86_400
LOOK_S: Final = 60.0
BARRED_MS: Final = 3 * 3_600_000
"""As in Celery, a new task that takes a revoked ID within this time is revoked too."""


class Revocations:
    """The time of each revocation, by the ID of its task."""

    def __init__(self, engine: StreamingEngine, prefix: str) -> None:
        self._engine = engine
        self._times = Results(engine, prefix, "_revoked")
        self.has_any = False
        self._look_at = -math.inf

    async def record(self, command: Envelope) -> None:
        """Store the tasks that a remote control command revokes, if any. Raises `Forbidden`."""
        stamp = b"%d" % now_ms()
        await map_concurrently(
            lambda task_id: self._times.set(task_id, stamp, KEPT_S), _revoked_by(command)
        )

    async def look_for_any(self) -> None:
        """Find out now and then whether the application has ever revoked a task. A running worker
        hears of newer revocations from Celery."""
        now = self._engine.cluster.now()
        if not self.has_any and now >= self._look_at:
            with suppress(Forbidden):
                self.has_any = await topic_exists(self._engine, self._times.topic)
            self._look_at = now + LOOK_S

    async def covers(self, task_id: str, sent_ms: int | None) -> bool:
        """Whether a task is revoked. A later task may reuse its ID.

        sent_ms: None for a step of a chain, which is sent at any time after its revocation.
        """
        with suppress(Forbidden):
            if await topic_exists(self._engine, self._times.topic):
                (stamp,) = await self._times.get_many([task_id])
                return stamp is not None and (sent_ms or 0) < int(stamp) + BARRED_MS
        return False


def _revoked_by(command: Envelope) -> list[str]:
    """Return the IDs in a `revoke` that is addressed to all workers."""
    # This process has just encoded the command, so any serializer is safe.
    kind = command.content_type
    fields = serialization.loads(command.body, kind, command.content_encoding, accept=[kind])
    with suppress(AttributeError, KeyError, TypeError):
        if fields["method"] == "revoke" and not (
            fields.get("destination") or fields.get("pattern")
        ):
            task_ids = fields["arguments"]["task_id"]
            return [task_ids] if isinstance(task_ids, str) else list(map(str, task_ids))
    return []
