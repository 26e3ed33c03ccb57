"""Lets a cluster show that a backup is being taken: the program holds a lease meanwhile.
Afterwards it reports the outcome to the controller, for `status` and the metrics.

The rule it protects: a backup does not wait for its lease, and does not fail if a report does.
"""

from __future__ import annotations

import logging
import socket
import time
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.leases import Leases
from aegis_cluster.errors import AegisError
from aegis_cluster.security.acl.implied import BACKUP_LEASES
from aegis_cluster.wire.messages.backups import NoteBackup

if TYPE_CHECKING:
    from contextlib import AbstractAsyncContextManager

    from aegis_cluster.backup.manifest import Manifest
    from aegis_cluster.client.connection.cluster import ClusterClient

LEASE_WAIT_S: Final = 5.0
FAILURE_NOTE_S: Final = 3.0
"""How long the error of a backup may wait for its report."""

log = logging.getLogger(__name__)


def holding_backup_lease(cluster: ClusterClient) -> AbstractAsyncContextManager[Any]:
    """Hold the lease during a block."""
    return background_tasks(_hold(cluster))


async def _hold(cluster: ClusterClient) -> None:
    name = f"{BACKUP_LEASES}{uuid.uuid4().hex[:8]}"
    leases = Leases(cluster)
    with suppress(AegisError):
        async with await leases.acquire(
            name, holder=socket.gethostname(), timeout=LEASE_WAIT_S
        ) as lease:
            await lease.lost()


async def note_finished(cluster: ClusterClient, manifest: Manifest, timeout_s: float) -> None:
    """Record a backup as the cluster's last one."""
    request = NoteBackup(max(0, int(time.time() * 1_000) - manifest.time_ms))
    try:
        await cluster.ask_controller(request, cluster.deadline_in(timeout_s))
    except AegisError as error:
        log.warning("The backup is complete, but `status` may show an earlier one: %s", error)


async def note_failed(cluster: ClusterClient, timeout_s: float) -> None:
    """Record that a backup has ended with an error, if the cluster can be reached."""
    with suppress(AegisError):
        request = NoteBackup(0, has_failed=True)
        await cluster.ask_controller(request, cluster.deadline_in(min(timeout_s, FAILURE_NOTE_S)))


def backups_in(leases: Iterable[Sequence[Any]]) -> list[tuple[str, str]]:
    """The id and the host of each backup, from the list of a cluster's leases."""
    return [
        (name.removeprefix(BACKUP_LEASES), holder.rpartition("#")[0])
        for name, holder, *_ in leases
        if name.startswith(BACKUP_LEASES)
    ]
