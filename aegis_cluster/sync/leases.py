"""Leases for code that blocks."""

from __future__ import annotations

from aegis_cluster.client import leases
from aegis_cluster.client.portal import BlockingJob, Portal, blocking, blocking_close, on_event_loop


class Lease(BlockingJob[leases.Lease]):
    """See `aegis_cluster.client.leases.Lease`. It is renewed in the background of a `with` block,
    however long the code in that block takes."""

    check = on_event_loop(leases.Lease.check)
    lost = blocking(leases.Lease.lost)
    renew = blocking(leases.Lease.renew)
    release = blocking_close(leases.Lease.release)

    def __init__(self, portal: Portal, inner: leases.Lease) -> None:
        super().__init__(portal, inner)
        self.name = inner.name
        self.holder = inner.holder
        self.token = inner.token
        """Higher than that of every earlier lease; write it with your results."""
        self.ttl = inner.ttl

    @property
    def is_valid(self) -> bool:
        """Whether this process may do the job at this moment. A forked one never may."""
        return not self._current_portal.is_inherited and self._inner.is_valid
