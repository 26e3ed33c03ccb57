"""Tracks whether this node is reachable and its replicas are in sync, for `/ready`.

The idea: after its start, a node has to be seen in sync in all of its logs. From then on,
only its own lasting failures count. Otherwise a moment of lag, or one broken peer, would take all
nodes out of a load balancer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from aegis_cluster.client.admin.readiness import FaultOrigin, ReadinessProblem

LASTING_S: Final = 10.0
AGAIN_S: Final = 5.0
"""The time between two status snapshots while all is well."""


class ReadinessTracker:
    """The shortfalls of one node since the last start of any of its worker processes."""

    def __init__(self, boot_ids: tuple[str, ...] = ()) -> None:
        self.boot_ids = boot_ids
        self._was_ready = False
        self._since: dict[ReadinessProblem, float] = {}
        self._next_snapshot_at = 0.0

    def needs_snapshot(self, now: float) -> bool:
        return now >= self._next_snapshot_at

    def judge(self, found: Iterable[ReadinessProblem], now: float) -> list[ReadinessProblem]:
        """Return those of a new snapshot's shortfalls that count."""
        counted = {FaultOrigin.NODE} if self._was_ready else {FaultOrigin.NODE, FaultOrigin.UNCLEAR}
        self._since = {
            shortfall: self._since.get(shortfall, now)
            for shortfall in found
            if shortfall.blame in counted
        }
        if not self._since:
            self._was_ready = True
            self._next_snapshot_at = now + AGAIN_S
        timeout_s = LASTING_S if self._was_ready else 0.0
        return [shortfall for shortfall, since in self._since.items() if now - since >= timeout_s]
