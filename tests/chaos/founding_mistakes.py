"""Mistakes in the founding, and in the handling of disks that go back in time."""

from __future__ import annotations

from aegis_cluster.broker.witness import Witness
from aegis_cluster.founding.candidate import Candidate


def the_first_peer_founds_at_its_start(patch):
    """The first peer takes its empty disk for a new cluster."""
    init = Candidate.__init__

    def founding(self, me, peers, **options):
        init(self, me, peers, **options)
        if (me.host, me.base_port) == tuple(min(peers)):
            self.found([me])

    patch.setattr(Candidate, "__init__", founding)


def an_old_disk_is_trusted(patch):
    patch.setattr(Witness, "check", lambda *_: None)
