"""Decides which logs of a round (group commit) are synced without the journal.

The idea: the journal costs one sync for any number of logs, but its bytes are written twice. For
a log with many bytes, syncing its own segment is cheaper, as long as there are few such logs,
because each costs its own sync. Measured on two cores and a virtual disk, p50 of a round: one log
of 128 KB takes 0.75 ms through the journal and 0.51 ms directly, four of 256 KB take 2.8 and 1.9
ms, eight of 64 KB 3.1 and 2.7 ms, sixteen of 64 KB 6.0 and 6.6 ms.

The rule it protects: a log that was truncated since the last checkpoint always uses the journal,
because only the journal can distinguish its new frames from the old ones.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.types import StoreLimits


@dataclass(slots=True)
class LogWork:
    """The staged work of one log for a round."""

    log_id: LogId
    size: int
    """The size of its frames."""
    forced: bool
    """Whether it must use the journal."""


def sync_plan(work: list[LogWork], limits: StoreLimits) -> set[LogId]:
    """Return the logs whose segments are synced directly. All others use the journal."""
    eligible = [log for log in work if not log.forced and log.size >= limits.direct_log_bytes]
    if not eligible:
        return set()
    largest = sorted(eligible, key=lambda log: (-log.size, log.log_id))
    return {log.log_id for log in largest[: limits.direct_logs]}
