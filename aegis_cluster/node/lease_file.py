"""The leases of a directory, in a file from which the next serving process continues.

All holders run on one machine, so its monotonic clock times all leases. The file needs no sync,
because no holder survives a power cut.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Any

import msgspec

from aegis_cluster.errors import ConfigError, NotReady
from aegis_cluster.host import owners
from aegis_cluster.host.replacing import replacing
from aegis_cluster.host.steady_clock import steady_s
from aegis_cluster.node.view.leases import HELD, REFUSED, LeaseTable
from aegis_cluster.node.view.table import check_lease
from aegis_cluster.wire.messages.records import AskView, LeaseState, View

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.wire.messages.records import LeaseAction


class LeaseFile:
    """Answers lease requests in place of the cluster view, a cluster's membership service."""

    def __init__(self, path: Path, *, holders_remain: bool) -> None:
        self._path = path
        self._table = LeaseTable()
        with contextlib.suppress(FileNotFoundError, msgspec.DecodeError):  # as after a power cut
            self._table = msgspec.json.decode(path.read_bytes(), type=LeaseTable)
        if self._table.held and not holders_remain:
            self._table.held.clear()
            path.unlink()

    def answer(self, request: AskView | LeaseAction) -> View | LeaseState:
        """Return the reply. Raises `ConfigError`, `NotReady`."""
        if isinstance(request, AskView):
            return View(view=self._view())
        action, *fields = request
        try:
            lease = check_lease(fields)
        except ValueError as error:
            raise ConfigError(f"{error}") from None
        now_ms = int(steady_s() * 1_000)
        result = self._table.apply(action, *lease, now_ms=now_ms, epoch=int(time.time()))
        if result.kind == REFUSED:
            raise NotReady("This directory has too many leases; release some.")
        if result.kind != HELD:
            self._save()
        return LeaseState(
            outcome=result.kind, token=result.token, holder=result.holder, left_ms=result.left_ms
        )

    def _view(self) -> dict[str, Any]:
        """Return the leases as a cluster view without nodes, for the status and the dashboard."""
        now_ms = int(steady_s() * 1_000)
        self._table.expire(now_ms)
        held = sorted(self._table.held.items())
        leases = [
            [name, lease.holder, lease.token, lease.expires_ms - now_ms] for name, lease in held
        ]
        # "reign" is the leader's epoch.
        return {"state": "up", "why": None, "leader": 1, "reign": 0, "nodes": [], "leases": leases}

    def _save(self) -> None:
        folder = self._path.parent
        try:
            with owners.creating(folder):
                folder.mkdir(0o700, exist_ok=True)
            with replacing(self._path) as new, owners.creating(new):
                new.write_bytes(msgspec.json.encode(self._table))
        except OSError as error:
            raise NotReady(f"The leases cannot be stored in {folder}: {error.strerror}.") from error
