"""The leader epochs under a topic's name do not go back when it is created again."""

from __future__ import annotations

from aegis_cluster import versions
from aegis_cluster.cluster import controller, recovery
from aegis_cluster.cluster.metadata import CODEC
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.ids import TERM_LEAP
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.messages.recovery import Choice
from tests.broker.recovery.test_decisions import ME, apply, register


def stored(table, command):
    """Apply a command as the log has it, and return the table as a snapshot has it."""
    apply(table, CODEC.decode(CODEC.encode(command)))
    loader = TableLoader()
    for chunk in table.slices():
        loader.add(chunk)
    return loader.table


def created(table):
    shape = {"partitions": 1, "replicas": 1, "settings": TopicSettings()}
    return stored(table, controller.create_topic(table, name="t", **shape))


def test_each_generation_begins_above_the_last():
    table = MetadataTable(release=versions.NEWEST)
    register(table, 1)
    table = created(table)
    assert table.topics["t"].leader_epoch(1) == 1
    for term, seen in [(7, 0), (50_000, 50_000), (TERM_LEAP + 3, 0)]:
        if term > TERM_LEAP:
            choice = Choice(table.topics["t"].identity, ME, TERM_LEAP, 0, may_lose=True)
            apply(table, recovery.recover(table, [choice], 1))
        last = table.topics["t"].leader_epoch(term)
        table = created(stored(table, controller.delete_topic(table, "t", seen)))
        assert table.topics["t"].leader_epoch(1) > last
