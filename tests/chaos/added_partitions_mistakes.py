"""Mistakes in the growth of topics, for `test_added_partitions.py`."""

from aegis_cluster.broker.records import produce
from aegis_cluster.client.publish.partition_queue import PartitionQueue
from aegis_cluster.client.read.generations import GenerationGate


def leaders_take_batches_of_the_old_count(patch):
    patch.setattr(produce, "check_partition_count", lambda *_: None)


def unanswered_batches_are_hashed_again(patch):
    patch.setattr(PartitionQueue, "is_at_rest", True)


def members_do_not_wait_for_each_other(patch):
    patch.setattr(GenerationGate, "_position_elsewhere", lambda *_: float("inf"))
