"""Mistakes in the founding, and in the handling of disks that go back in time."""

from __future__ import annotations

from dataclasses import replace

from aegis_cluster.broker.witness import Witness
from aegis_cluster.client.admin import readiness
from aegis_cluster.cluster.disk_marks import Marks
from aegis_cluster.config import control_endpoint
from aegis_cluster.errors import AegisError
from aegis_cluster.node.founding import initializing
from aegis_cluster.node.founding.candidate import Candidate
from chaos.founding.node import FormingNode


def init_goes_on_without_a_silent_peer(patch):
    """The peers that answer found a cluster, although the silent one may have one."""
    founders_in = initializing.founders_in

    def of_those_that_answer(answers, peers):
        heard = [it for it in peers if not isinstance(answers[control_endpoint(*it)], AegisError)]
        return founders_in(answers, heard)

    patch.setattr(initializing, "founders_in", of_those_that_answer)


def the_first_peer_founds_at_its_start(patch):
    """The first peer takes its empty disk for a new cluster."""
    init = Candidate.__init__

    def founding(self, me, peers, **options):
        init(self, me, peers, **options)
        if (me.host, me.base_port) == tuple(min(peers)):
            self.found([me])

    patch.setattr(Candidate, "__init__", founding)


def the_first_peer_founds_again_on_a_new_disk(patch):
    """The order to found is kept as a setting would be, so it outlives the disk."""
    store, wait = FormingNode._store, FormingNode._wait

    def remembering(self, entry):
        self.founders = entry.nodes if entry.me == entry.nodes[0] and entry.is_founder else None
        store(self, entry)

    def founding(self):
        wait(self)
        if founders := getattr(self, "founders", None):
            self.candidate.found([replace(self.candidate.me, node=founders[0].node), *founders[1:]])

    patch.setattr(FormingNode, "_store", remembering)
    patch.setattr(FormingNode, "_wait", founding)


def an_old_disk_is_trusted(patch):
    patch.setattr(Witness, "check", lambda *_: None)


def a_witness_forgets_at_its_restart(patch):
    """The marks of others are only in memory."""
    read = Witness._read
    patch.setattr(Witness, "_read", lambda self: Marks(read(self).own))


def ready_means_only_that_a_node_answers(patch):
    patch.setattr(readiness, "_of_log", lambda *_, **__: ())
