"""Mistakes in moves and decommissions, which show only if a node dies at the right step."""

from __future__ import annotations

from aegis_cluster.broker.moves.held import LeaderReporter
from aegis_cluster.broker.moves.mover import Mover
from aegis_cluster.cluster import moves


def a_new_controller_does_not_go_on(patch):
    """Only the controller that has accepted an operator's act carries it out."""
    intent_of = Mover._intent_of

    def only_own(self, table):
        intent = intent_of(self, table)
        return None if intent is None or intent[1:] == self.inherited else intent

    tick = Mover.tick

    def remembering(self):
        if not self.is_controller or not hasattr(self, "inherited"):
            table = self._env.metadata
            self.inherited = dict(table.states), table.is_rebalancing
        tick(self)

    patch.setattr(Mover, "_intent_of", only_own)
    patch.setattr(Mover, "tick", remembering)


def a_silent_leader_counts_as_done(patch):
    """A partition whose leader does not answer is taken to have arrived, and nobody looks again."""
    advance = moves.advance

    def hopeful(table, settled, steps, up):
        arrived = {log_id: moves.replicas_of(table, log_id) for log_id in table.moves}
        return advance(table, arrived | settled, steps, up)

    members_among = LeaderReporter._members_among

    def of_own_log(self, nodes):
        partitions = self._env.partitions
        self._env.partitions = {log_id: p for log_id, p in partitions.items() if not log_id}
        try:
            return list(members_among(self, nodes))
        finally:
            self._env.partitions = partitions

    patch.setattr(moves, "advance", hopeful)
    patch.setattr(LeaderReporter, "_members_among", of_own_log)


def a_node_goes_before_its_replicas(patch):
    """A node is removed as soon as the metadata places no partition on it."""
    patch.setattr(Mover, "waits_of", lambda *_: [])
    patch.setattr(
        moves, "is_empty", lambda table, node: all(m.node != node for m in table.replica_counts)
    )
