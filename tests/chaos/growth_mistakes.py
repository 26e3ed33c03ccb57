"""Mistakes to plant in the ways that nodes come, move and go. Each lasts for one test."""

from dataclasses import replace

from aegis_cluster.broker.metadata import addresses, joining
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.cluster import internal_logs


def the_metadata_stays_on_three_nodes(patch):
    patch.setattr(internal_logs, "replica_nodes", lambda table, first=(): [1, 2, 3])


def own_topics_keep_their_replicas(patch):
    patch.setattr(internal_logs, "to_resize", lambda _: iter(()))


def the_first_address_of_a_node_counts_for_ever(patch):
    claim = addresses.AddressKeeper._claim

    def only_first(self, node, address):
        if self._env.addresses.get(node) is None:
            claim(self, node, address)

    patch.setattr(addresses.AddressKeeper, "_claim", only_first)


def a_repeated_command_gets_another_id(patch):
    admitted = joining.admitted

    def anew(table, wanted, **details):
        info = admitted(table, wanted, **details)
        return replace(info, node=max(table.nodes) + 1)

    patch.setattr(joining, "admitted", anew)


def idle_clients_do_not_ask_for_the_nodes(patch):
    patch.setattr(ClusterClient, "_follow_nodes", lambda _: None)
