"""Mistakes in the bootstrap, and in the handling of disks that go back in time."""

from __future__ import annotations

from dataclasses import replace

from aegis_cluster.broker.disk_rollback import RollbackDetector
from aegis_cluster.client.admin import readiness
from aegis_cluster.cluster.disk_marks import DiskMarks
from aegis_cluster.config import control_endpoint
from aegis_cluster.errors import AegisError
from aegis_cluster.node.bootstrap import initializing
from aegis_cluster.node.bootstrap.empty_node import EmptyNode
from chaos.bootstrap.node import FormingNode


def init_goes_on_without_a_silent_peer(patch):
    """The peers that answer found a cluster, although the silent one may have one."""
    initial_members_in = initializing.initial_members_in

    def of_those_that_answer(answers, peers):
        heard = [
            peer for peer in peers if not isinstance(answers[control_endpoint(*peer)], AegisError)
        ]
        return initial_members_in(answers, heard)

    patch.setattr(initializing, "initial_members_in", of_those_that_answer)


def the_first_peer_founds_at_its_start(patch):
    """The first peer takes its empty disk for a new cluster."""
    init = EmptyNode.__init__

    def creating_cluster(self, me, peers, **options):
        init(self, me, peers, **options)
        if (me.host, me.base_port) == tuple(min(peers)):
            self.create_cluster([me])

    patch.setattr(EmptyNode, "__init__", creating_cluster)


def the_first_peer_founds_again_on_a_new_disk(patch):
    """The order to found is kept as a setting would be, so it outlives the disk."""
    store, wait = FormingNode._store, FormingNode._wait

    def remembering(self, entry):
        self.initial_members = (
            entry.nodes if entry.me == entry.nodes[0] and entry.is_initial_member else None
        )
        store(self, entry)

    def creating_cluster(self):
        wait(self)
        if initial_members := getattr(self, "initial_members", None):
            self.empty_node.create_cluster(
                [replace(self.empty_node.me, node=initial_members[0].node), *initial_members[1:]]
            )

    patch.setattr(FormingNode, "_store", remembering)
    patch.setattr(FormingNode, "_wait", creating_cluster)


def an_old_disk_is_trusted(patch):
    patch.setattr(RollbackDetector, "check", lambda *_: None)


def a_witness_forgets_at_its_restart(patch):
    """The marks of others are only in memory."""
    read = RollbackDetector._read
    patch.setattr(RollbackDetector, "_read", lambda self: DiskMarks(read(self).own))


def ready_means_only_that_a_node_answers(patch):
    patch.setattr(readiness, "_of_log", lambda *_, **__: ())
