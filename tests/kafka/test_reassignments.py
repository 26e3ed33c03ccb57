"""Kafka's requests move partitions and elect leaders, and Kafka's own tools agree."""

from __future__ import annotations

import json
import random

import pytest

from aegis_cluster import Message
from aegis_cluster.cli.app import run
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.moves import (
    AlterPartitionReassignmentsRequest,
    ElectLeadersRequest,
    ListPartitionReassignmentsRequest,
    OngoingPartitionReassignment,
    ReassignablePartition,
    ReassignableTopic,
    TopicPartitions,
)
from aegis_cluster.kafka.messages.topics import (
    IncrementalAlterableConfig,
    IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResource,
)
from aegis_cluster.testing import simulated
from aegis_cluster.testing.kafka_cluster import kafka_cluster
from tests.kafka.clients.programs import Java
from tests.kafka.requests import metadata
from tests.kafka.simulated_broker import SimulatedBroker
from tests.waiting import wait_until


@pytest.fixture
def broker(quiet):
    with simulated() as world:
        world.nodes[1].rack = "b"
        world.nodes[1].kill()
        world.nodes[1].start()
        broker = SimulatedBroker(world)
        broker.wait_until(lambda: broker.engine.stats().nodes == 3, "all have registered")
        broker.engine.create_topic("t", replication_factor=2)
        yield broker


@pytest.fixture
def wire(broker):
    wire = broker.wire(broker.bootstrap_servers.split(",")[0])
    broker.wait_until(lambda: wire.ask(metadata("t")).topics[0].partitions, "the topic is known")
    return wire


def reassign(wire, replicas, topic="t", partition=0, **options):
    topics = [ReassignableTopic(topic, [ReassignablePartition(partition, replicas)])]
    response = wire.ask(AlterPartitionReassignmentsRequest(topics=topics, **options))
    return response.responses[0].partitions[0].error_code


def moving(wire):
    response = wire.ask(ListPartitionReassignmentsRequest())
    assert not response.error_code
    return [row for topic in response.topics for row in topic.partitions]


def described(wire):
    return wire.ask(metadata("t")).topics[0].partitions[0]


def elect(wire, kind=0, partition=0):
    response = wire.ask(ElectLeadersRequest(kind, [TopicPartitions("t", [partition])]))
    return response.replica_election_results[0].partition_result[0].error_code


def configure(wire, kind, name, config, value):
    resource = IncrementalAlterConfigsResource(
        kind, name, [IncrementalAlterableConfig(config, 0, value)]
    )
    return wire.ask(IncrementalAlterConfigsRequest([resource])).responses[0].error_code


def test_a_throttled_move_is_listed_until_it_is_cancelled_or_done(broker, wire):
    for number in range(10):
        broker.engine.publish("t", Message(payload=random.Random(number).randbytes(1_000)))
    rate = "leader.replication.throttled.rate"
    assert configure(wire, 4, "1", rate, "fast") == ErrorCode.INVALID_CONFIG
    assert not configure(wire, 4, "1", rate, "10")
    many = ",".join(f"{number}:1" for number in range(1_000))
    assert not configure(wire, 2, "t", "leader.replication.throttled.replicas", many)
    assert not reassign(wire, [3, 2])
    assert moving(wire) == [OngoingPartitionReassignment(0, [3, 2, 1], [3], [1])]
    assert described(wire).replica_nodes == [3, 2, 1]
    assert not reassign(wire, None)
    assert (moving(wire), described(wire).replica_nodes) == ([], [1, 2])
    assert not configure(wire, 4, "1", rate, "1000000")
    assert not reassign(wire, [3])
    broker.wait_until(lambda: not moving(wire), "it has moved")
    assert described(wire).leader_id == 3


def test_wrong_reassignments_get_kafkas_codes_and_brokers_have_racks(wire):
    assert reassign(wire, None) == ErrorCode.NO_REASSIGNMENT_IN_PROGRESS
    for replicas in ([], [1, 1], [9], [-1], list(range(2_000))):
        assert reassign(wire, replicas) == ErrorCode.INVALID_REPLICA_ASSIGNMENT
    for topic, partition in (("t", 1), ("t", -1), ("u", 0), ("__cluster", 0), ("?", 0)):
        assert reassign(wire, [1], topic, partition) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    fixed = {"allow_replication_factor_change": False}
    assert reassign(wire, [1], **fixed) == ErrorCode.INVALID_REPLICATION_FACTOR
    assert [row.rack for row in wire.ask(metadata("t")).brokers] == [None, "b", None]


def test_an_election_hands_over_to_the_first_replica_if_that_can_lead(broker, wire):
    first, second, _ = broker.world.nodes
    broker.wait_until(lambda: described(wire).leader_id == 1, "the first replica leads")
    assert elect(wire) == elect(wire, kind=1) == ErrorCode.ELECTION_NOT_NEEDED
    assert elect(wire, partition=5) == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    first.partition(1).step_aside()
    broker.wait_until(lambda: described(wire).leader_id == 2, "the other one leads")
    broker.wait_until(lambda: elect(wire) == ErrorCode.NONE, "it is elected")
    assert described(wire).leader_id == 1
    second.kill()
    broker.wait_until(lambda: described(wire).leader_id == -1, "there is no majority")
    assert elect(wire) == ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE
    assert elect(wire, kind=1) == ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE


@pytest.mark.release
@Java.needs
@pytest.mark.timeout(900)
def test_kafkas_tools_and_ours_move_partitions_on_real_nodes(tmp_path, capsys):
    def aegis(*words, code=0):
        assert run([*words, "--bootstrap", bootstrap]) == code
        out, err = capsys.readouterr()
        return json.loads(out) if "--json" in words else out + err

    def tool(*arguments):
        file = ("--reassignment-json-file", plan)
        return java.run("reassign.ReassignPartitionsCommand", *file, *arguments)

    with kafka_cluster() as cluster:
        engine, java = cluster.engine, Java(cluster.bootstrap_servers)
        bootstrap = ",".join(engine._inner._bootstrap)
        engine.create_topic("t", replication_factor=1)
        for number in range(20):
            engine.publish("t", Message(payload=random.Random(number).randbytes(100_000)))
        target = cluster.leader("t").node_id % 3 + 1
        plan = tmp_path / "plan.json"
        partitions = [{"topic": "t", "partition": 0, "replicas": [target]}]
        plan.write_text(json.dumps({"version": 1, "partitions": partitions}))

        assert "Successfully started" in tool("--execute", "--throttle", "100")
        assert aegis("cluster", "moves", "--json")["rate"] == 100
        assert "t/0" in aegis("cluster", "moves")
        assert "Successfully cancelled" in tool("--cancel")
        wait_until(lambda: not aegis("cluster", "moves", "--json")["moves"], "it is taken back")
        tool("--execute")
        assert "balanced" in aegis("cluster", "rebalance", "--wait")
        assert "t-0 is completed" in tool("--verify")
        election = ("--election-type", "preferred", "--topic", "t", "--partition", "0")
        assert "t-0" in java.run("LeaderElectionCommand", *election)

        name = f"node-{target}"
        assert "no node 'node-9'" in aegis("node", "drain", "node-9", code=2)
        assert "No other node may lead t/0" in aegis("node", "drain", name, "--wait")
        assert aegis("node", "undrain", name, "--json")["state"] == "active"
        assert "1 partition moves" in aegis("node", "decommission", name, "--dry-run")
        assert aegis("node", "decommission", name, "--wait", "--json")["done"]
        assert "removed" in aegis("node", "list")
        assert cluster.leader("t").node_id != target
