"""Each topic is spread over the nodes, whatever other topics they have."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from aegis_cluster.cluster import controller, moves
from aegis_cluster.cluster.metadata import RegisterNode
from aegis_cluster.limits import MIB
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.messages.moves import Assignment
from tests.cluster.test_planner import Cluster

SEEDS = 40


def lopsided(rng, nodes=None, racks="", shards=1):
    """Return a cluster in which a few nodes have all of some other topics."""
    cluster = Cluster(nodes or rng.randint(2, 7), racks)
    for info in list(cluster.table.nodes.values()):
        cluster.apply(RegisterNode(replace(info, shards=shards)))
    for number in range(rng.randint(0, 4)):
        busy = rng.sample(list(cluster.free_bytes), rng.randint(1, 2))
        crowd(cluster, f"other-{number}", rng.randint(1, 12), busy, rng.choice([0, MIB, 9 * MIB]))
    return cluster


def crowd(cluster, name, partitions, nodes, size=0):
    cluster.topic(name, partitions, len(nodes), size=lambda: size)
    wanted = [Assignment(name, number, nodes) for number in range(partitions)]
    cluster.apply(moves.reassign(cluster.table, wanted).command)
    cluster.carry_out()
    assert cluster.nodes(name) == [nodes] * partitions


def create(cluster, partitions, replicas, down=()):
    wanted = {"partitions": partitions, "replicas": replicas, "settings": TopicSettings()}
    cluster.apply(controller.create_topic(cluster.table, name="t", down=down, **wanted))


def alter(cluster, partitions=None, replicas=None):
    wanted = {"partitions": partitions, "replicas": replicas, "changes": {}}
    cluster.apply(controller.alter_topic(cluster.table, name="t", **wanted))


def difference(found, among):
    counts = Counter(found)
    return max(counts[member] for member in among) - min(counts[member] for member in among)


def differences(cluster, among, name="t"):
    """Return by how many leaders, and by how many replicas, the nodes differ."""
    placed = cluster.nodes(name)
    assert all(len(set(nodes)) == len(nodes) for nodes in placed)
    leaders, replicas = [nodes[0] for nodes in placed], [n for nodes in placed for n in nodes]
    return difference(leaders, among), difference(replicas, among)


def for_seeds(check):
    """Make a test of a check that takes a generator. A failure names its seed."""

    @pytest.mark.sampled
    @pytest.mark.parametrize("first_seed", range(0, 5 * SEEDS, SEEDS))
    def test(first_seed):
        for seed in range(first_seed, first_seed + SEEDS):
            try:
                check(random.Random(seed))
            except AssertionError as error:
                error.add_note(f"seed {seed}")
                raise

    return test


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_a_node_whose_topics_were_deleted_gets_only_its_share_of_the_next(replicas):
    cluster = Cluster()
    for number in range(18):
        cluster.topic(str(number), 1, replicas)
    for name in [name for name in cluster.table.topics if cluster.nodes(name)[0][0] == 1]:
        cluster.apply(controller.delete_topic(cluster.table, name))
    create(cluster, 7, replicas)
    assert Counter(nodes[0] for nodes in cluster.nodes()) == {1: 3, 2: 2, 3: 2}


@for_seeds
def test_a_new_topic_is_even_on_the_nodes_that_are_up(rng):
    cluster = lopsided(rng)
    down = rng.sample(list(cluster.free_bytes), rng.randint(0, 1))
    up = [node for node in cluster.free_bytes if node not in down]
    create(cluster, rng.randint(1, 30), rng.randint(1, len(up)), down)
    assert max(differences(cluster, up)) <= 1
    assert {node for nodes in cluster.nodes() for node in nodes} <= {*up}


@for_seeds
def test_small_topics_even_out_the_cluster(rng):
    cluster = Cluster(rng.randint(2, 7))
    replicas = rng.randint(1, len(cluster.free_bytes))
    for number in range(rng.randint(1, 20)):
        cluster.topic(str(number), rng.randint(1, 2), replicas)
    members = [info.member for info in cluster.table.nodes.values()]
    assert difference(cluster.table.leads.elements(), members) <= 1
    assert difference(cluster.table.replica_counts.elements(), members) <= 2


@for_seeds
def test_racks_come_first_and_their_nodes_are_even(rng):
    names, is_regular = "abcd"[: rng.randint(2, 4)], rng.random() < 0.5
    size = rng.randint(1, 3)
    racks = [rack for rack in names for _ in range(size if is_regular else rng.randint(1, 3))]
    rng.shuffle(racks)
    cluster, replicas = lopsided(rng, racks=racks), rng.randint(1, min(4, len(racks)))
    create(cluster, rng.randint(1, 30), replicas)
    assert {len(found) for found in cluster.racks()} == {min(replicas, len(names))}
    leaders, held = differences(cluster, cluster.free_bytes)
    assert leaders <= 1
    assert held <= 1 or not is_regular
    for name in names:
        nodes = [node for node, rack in enumerate(racks, 1) if rack == name]
        assert differences(cluster, nodes)[1] <= 1
    if is_regular:
        assert difference((racks[nodes[0] - 1] for nodes in cluster.nodes()), names) <= 1


@for_seeds
def test_the_shards_of_each_node_share_its_leaders_and_replicas(rng):
    shards = rng.randint(2, 4)
    cluster = lopsided(rng, shards=shards)
    create(cluster, rng.randint(1, 50), rng.randint(1, min(3, len(cluster.free_bytes))))
    assert max(differences(cluster, cluster.free_bytes)) <= 1
    partitions = cluster.table.topics["t"].partitions
    for info in cluster.table.nodes.values():
        led = [info.shard_of(p.log_id) for p in partitions if p.replicas[0] == info.member]
        held = [info.shard_of(p.log_id) for p in partitions if info.member in p.replicas]
        assert difference(led, range(shards)) <= 1
        assert difference(held, range(shards)) <= 3


@for_seeds
def test_the_partitions_of_a_drained_or_dead_leader_go_to_all_others(rng):
    cluster = lopsided(rng, nodes=rng.randint(3, 5))
    create(cluster, rng.randint(1, 40), len(cluster.free_bytes))
    for node in cluster.free_bytes:
        successors = [nodes[1] for nodes in cluster.nodes() if nodes[0] == node]
        assert difference(successors, cluster.free_bytes.keys() - {node}) <= 1


@for_seeds
def test_a_drained_node_leads_nothing_new(rng):
    cluster = lopsided(rng, nodes=rng.randint(3, 6))
    cluster.act("node-2", "drain", force=True)
    create(cluster, rng.randint(1, 30), rng.randint(1, 3))
    assert all(nodes[0] != 2 for nodes in cluster.nodes())
    assert differences(cluster, cluster.free_bytes.keys() - {2})[0] <= 1


@for_seeds
def test_added_partitions_fill_up_the_topic(rng):
    cluster, count = lopsided(rng), rng.randint(1, 10)
    create(cluster, count, rng.randint(1, len(cluster.free_bytes)))
    for _ in range(4):
        before = cluster.nodes()
        alter(cluster, partitions=(count := count + rng.randint(1, 5)))
        assert cluster.nodes()[: len(before)] == before
        leaders, replicas = differences(cluster, cluster.free_bytes)
        assert (leaders <= 1, replicas <= 2) == (True, True)


def test_added_partitions_go_to_the_nodes_that_the_topic_lacks():
    cluster = Cluster()
    crowd(cluster, "t", 3, [1])
    crowd(cluster, "other", 20, [2, 3])
    alter(cluster, partitions=9)
    assert differences(cluster, cluster.free_bytes) == (0, 0)


@for_seeds
def test_more_or_fewer_replicas_stay_even_and_move_nothing(rng):
    cluster = lopsided(rng)
    count, wanted = rng.sample(range(1, len(cluster.free_bytes) + 1), 2)
    create(cluster, rng.randint(1, 30), count)
    before = cluster.nodes()
    alter(cluster, replicas=wanted)
    for old, new in zip(before, cluster.nodes(), strict=True):
        assert (len(new), new[0], len({*old} & {*new})) == (wanted, old[0], min(count, wanted))
    assert max(differences(cluster, cluster.free_bytes)) <= 1


@for_seeds
def test_a_rebalance_spreads_every_topic_and_comes_to_rest(rng):
    cluster = lopsided(rng)
    replicas = rng.randint(1, min(3, len(cluster.free_bytes)))
    cluster.topic("t", rng.randint(1, 30), replicas, lambda: int(rng.lognormvariate(13, 2)))
    for _ in range(rng.randint(0, 2)):
        cluster.add()
    cluster.rebalance()
    for name in cluster.table.topics:
        assert max(differences(cluster, cluster.free_bytes, name)) <= 1
    assert cluster.plan().steps == []


@pytest.mark.parametrize("size", [0, MIB])
def test_a_rebalance_spreads_topics_whose_totals_are_even(size):
    cluster = Cluster()
    for node in cluster.free_bytes:
        crowd(cluster, str(node), 6, [node], size)
    assert len(cluster.rebalance()) == 12
    assert {differences(cluster, cluster.free_bytes, name) for name in "123"} == {(0, 0)}


def test_a_rebalance_exchanges_partitions_to_even_out_bytes():
    cluster, sizes = Cluster(2), iter([9, 1, 9, 1])
    cluster.topic("t", 4, 1, size=lambda: next(sizes) * MIB)
    assert len(cluster.rebalance()) == 2
    assert cluster.bytes() == {1: 10 * MIB, 2: 10 * MIB}


@for_seeds
def test_the_share_of_a_leaving_node_is_spread_over_the_others(rng):
    cluster = lopsided(rng, nodes=rng.randint(4, 8))
    cluster.topic("t", rng.randint(1, 40), rng.randint(1, 3), lambda: rng.choice([0, MIB]))
    cluster.act("node-1", "decommission")
    steps = cluster.carry_out()
    assert all(1 in [member.node for member in step.before] for step in steps)
    assert all(1 not in nodes for nodes in cluster.nodes())
    assert max(differences(cluster, cluster.free_bytes.keys() - {1})) <= 2
