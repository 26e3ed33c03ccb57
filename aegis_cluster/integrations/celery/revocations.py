"""Remembers revoked tasks until they are due.

Celery's workers forget a revocation after three hours, and when they all restart. On Redis a worker
holds a delayed task, but here it waits on disk. So the sender of a revocation stores it, and the
worker that gets a delayed task looks it up.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from kombu.utils import json

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import Forbidden
from aegis_cluster.integrations.celery.results import Results
from aegis_cluster.integrations.topics import topic_exists

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.integrations.celery.envelope import Envelope

KEPT_S: Final = 366 * 86_400

log = logging.getLogger(__name__)


class Revocations:
    """The time of each revocation, by the ID of its task."""

    def __init__(self, engine: StreamingEngine, prefix: str) -> None:
        self._engine = engine
        self._times = Results(engine, prefix, "_revoked")

    async def record(self, command: Envelope) -> None:
        """Store the tasks that a remote control command revokes, if any."""
        stamp = b"%d" % now_ms()
        try:
            await map_concurrently(
                lambda task_id: self._times.set(task_id, stamp, KEPT_S), _revoked_by(command)
            )
        except Forbidden as error:
            log.warning(
                "Only running workers learn of this revocation, and may forget it. %s", error
            )

    async def covers(self, task_id: str, sent_ms: int) -> bool:
        """Whether a task was revoked after it was sent. A later task may reuse its ID."""
        with suppress(Forbidden):
            if await topic_exists(self._engine, self._times.topic):
                (stamp,) = await self._times.get_many([task_id])
                return stamp is not None and int(stamp) >= sent_ms
        return False


def _revoked_by(command: Envelope) -> list[str]:
    """Return the IDs in a `revoke` that is addressed to all workers."""
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        fields = json.loads(command.body)
        if fields["method"] == "revoke" and not (
            fields.get("destination") or fields.get("pattern")
        ):
            task_ids = fields["arguments"]["task_id"]
            return [task_ids] if isinstance(task_ids, str) else list(map(str, task_ids))
    return []
