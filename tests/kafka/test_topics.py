"""Topics are created, described, changed and deleted by Kafka's requests."""

from __future__ import annotations

import pytest

from aegis_cluster.config import KafkaSettings, StreamingConfig
from aegis_cluster.kafka.admin.config_values import CONFIGS
from aegis_cluster.kafka.admin.configs import (
    APPEND,
    BROKER,
    DELETE,
    FROM_FILE,
    SET,
    SUBTRACT,
    TOPIC,
)
from aegis_cluster.kafka.admin.topic_settings import DEFAULTS, changes_for, configs_of
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import topics as messages
from aegis_cluster.kafka.messages.cluster import (
    DescribeClusterRequest,
    FindCoordinatorRequest,
    MetadataRequest,
    MetadataRequestTopic,
)
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.testing import simulated
from aegis_cluster.wire.descriptions import settings_with
from tests.kafka.requests import batch, create, fetch, fetched, metadata, produce, produced
from tests.kafka.simulated_broker import SimulatedBroker
from tests.kafka.wire import Wire, ask_until


def described(wire, name, kind=TOPIC):
    asked = messages.DescribeConfigsResource(kind, name, None)
    (result,) = wire.ask(messages.DescribeConfigsRequest([asked], False, True)).results
    assert result.error_code == 0
    return {config.name: config for config in result.configs}


def alter(wire, name, *steps, **options):
    configs = [messages.IncrementalAlterableConfig(*step) for step in steps]
    asked = messages.IncrementalAlterConfigsResource(TOPIC, name, configs)
    request = messages.IncrementalAlterConfigsRequest([asked], **options)
    return wire.ask(request).responses[0].error_code


def has_coordinator(answer) -> bool:
    return (answer.coordinators or [answer])[0].error_code != ErrorCode.COORDINATOR_NOT_AVAILABLE


def has_leaders(answer) -> bool:
    return all(
        partition.leader_id >= 0 for topic in answer.topics for partition in topic.partitions
    )


def test_every_version_names_the_broker_and_the_leaders(broker, wire):
    wire.ask(create("known", 3))
    for version in FindCoordinatorRequest.api.versions:
        found = ask_until(
            wire, FindCoordinatorRequest("group", 0, ["group"]), has_coordinator, version
        )
        (named,) = found.coordinators or [found]
        assert f"{named.host}:{named.port}" == broker.bootstrap_servers
    for version in MetadataRequest.api.versions:
        answer = ask_until(wire, MetadataRequest(None if version else []), has_leaders, version)
        (named,) = answer.brokers
        assert f"{named.host}:{named.port}" == broker.bootstrap_servers
        topics = {topic.name: topic for topic in answer.topics}
        assert [partition.leader_id for partition in topics["known"].partitions] == [
            named.node_id
        ] * 3
        assert [name for name in topics if name.startswith("__")] == ["__consumer_offsets"]
    assert wire.ask(metadata()).topics == []
    cluster = wire.ask(DescribeClusterRequest())
    assert (cluster.cluster_id, cluster.controller_id) == (answer.cluster_id, named.node_id)


def test_naming_a_topic_creates_it_only_if_the_client_allows_that(wire):
    def found(name, creates):
        (topic,) = wire.ask(metadata(name, creates=creates)).topics
        return topic.error_code, len(topic.partitions)

    assert found("named", False) == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, 0)
    assert found("named", True) == found("named", False) == (0, 1)
    assert found("no/name", True) == found("", True) == (ErrorCode.INVALID_TOPIC_EXCEPTION, 0)


def test_a_topic_that_is_created_again_is_empty_and_has_another_id(wire):
    first = wire.ask(create("again")).topics[0].topic_id
    by_id = MetadataRequest([MetadataRequestTopic(first, None)])
    assert wire.ask(by_id).topics[0].name == "again"
    wire.ask(produce("again", batch(b"old")))
    deletion = messages.DeleteTopicsRequest([messages.DeleteTopicState(None, first)], ["again"])
    assert wire.ask(deletion).responses[0].error_code == 0
    assert wire.ask(deletion).responses[0].error_code == ErrorCode.UNKNOWN_TOPIC_ID
    assert wire.ask(deletion, 1).responses[0].error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert fetched(wire.ask(fetch("again", 0)))[0].error_code == 3
    assert wire.ask(create("again")).topics[0].topic_id != first
    assert wire.ask(by_id).topics[0].error_code == ErrorCode.UNKNOWN_TOPIC_ID
    assert produced(wire.ask(produce("again", batch(b"new")))).base_offset == 0


@pytest.mark.parametrize("dry", [False, True])
def test_a_topic_that_is_impossible_is_refused_with_its_code(wire, dry):
    wire.ask(create("taken"))
    cases = [
        (("taken",), ErrorCode.TOPIC_ALREADY_EXISTS),
        (("a b",), ErrorCode.INVALID_TOPIC_EXCEPTION),
        (("bad", 0), ErrorCode.INVALID_PARTITIONS),
        (("bad", 2**31 - 1), ErrorCode.INVALID_PARTITIONS),
        (("bad", 1, 0), ErrorCode.INVALID_REPLICATION_FACTOR),
        (("bad", 1, 3), ErrorCode.INVALID_REPLICATION_FACTOR),
        (("bad", 1, 1, {"no.such": "1"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"no.such": None}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"min.compaction.lag.ms": "9", "max.compaction.lag.ms": "8"}), 40),
        (("bad", 1, 1, {"retention.ms": "soon"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"segment.ms": "soon"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"preallocate": "1"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"min.cleanable.dirty.ratio": "half"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"message.format.version": "3" * 101}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"cleanup.policy": "tidy"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"message.timestamp.type": "Noon"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"remote.storage.enable": "true"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"segment.ms": "-5"}), ErrorCode.INVALID_CONFIG),
        (("bad", 1, 1, {"min.cleanable.dirty.ratio": "7"}), ErrorCode.INVALID_CONFIG),
    ]
    found = [wire.ask(create(*asked, validate_only=dry)).topics[0] for asked, _ in cases]
    assert [result.error_code for result in found] == [code for _, code in cases]
    assert all(result.error_message for result in found)
    assert wire.ask(create("bad", validate_only=True)).topics[0].error_code == 0
    assert wire.ask(metadata("bad")).topics[0].error_code == 3


def test_configs_are_the_settings_of_our_own_client(broker, wire):
    configs = {"retention.ms": "-1", "cleanup.policy": "compact", "segment.ms": "100"}
    wire.ask(create("set", configs=configs))
    settings = broker.engine.describe_topic("set").settings
    assert (settings.retention_ms, settings.cleanup) == (None, "compact")
    broker.engine.alter_topic("set", retention_bytes=5_000_000)
    found = described(wire, "set")
    assert (found["retention.bytes"].value, found["retention.bytes"].config_source) == (
        "5000000",
        1,
    )
    assert (found["compression.type"].value, found["compression.type"].config_source) == (
        "producer",
        5,
    )
    assert (found["retention.bytes"].config_type, found["cleanup.policy"].config_type) == (5, 7)
    metrics = messages.DescribeConfigsRequest([messages.DescribeConfigsResource(16, "m", None)])
    assert wire.ask(metrics).results[0].error_code == ErrorCode.INVALID_REQUEST
    of_broker = described(wire, "1", BROKER)
    assert of_broker["delete.topic.enable"].value == "true"
    assert of_broker["advertised.listeners"].value.endswith(f"://{broker.bootstrap_servers}")


def test_configs_are_changed_one_by_one_or_all_together(wire):
    def values():
        found = described(wire, "changed")
        return found["cleanup.policy"].value, found["retention.ms"].value

    wire.ask(create("changed"))
    assert alter(wire, "changed", ("retention.ms", SET, "5"), validate_only=True) == 0
    assert values() == ("delete", "604800000")
    alter(wire, "changed", ("cleanup.policy", APPEND, "compact"), ("retention.ms", SET, "5000"))
    assert values() == ("delete,compact", "5000")
    alter(wire, "changed", ("cleanup.policy", SUBTRACT, "delete"), ("retention.ms", DELETE, None))
    assert values() == ("compact", "604800000")
    assert alter(wire, "changed", ("retention.ms", APPEND, "1")) == ErrorCode.INVALID_CONFIG
    assert alter(wire, "changed", ("retention.ms", SET, None)) == ErrorCode.INVALID_REQUEST
    assert alter(wire, "changed", *[("retention.ms", SET, "1")] * 2) == ErrorCode.INVALID_REQUEST
    assert alter(wire, "absent", ("retention.ms", SET, "1")) == 3
    whole = messages.AlterConfigsResource(
        TOPIC, "changed", [messages.AlterableConfig("retention.ms", "7")]
    )
    wire.ask(messages.AlterConfigsRequest([whole]))
    assert values() == ("delete", "7")


def test_every_config_is_described_as_it_was_set(broker, wire):
    def topic_configs():
        found = described(wire, "tuned").values()
        return {config.name: config.value for config in found if config.config_source == 1}

    configs = {"segment.ms": "100", "min.cleanable.dirty.ratio": "0.01", "cleanup.policy": "delete"}
    (created,) = wire.ask(create("tuned", configs=configs)).topics
    assert {
        config.name: config.value for config in created.configs if config.config_source == 1
    } == configs
    assert topic_configs() == configs
    assert "no effect" in described(wire, "tuned")["flush.ms"].documentation
    assert "no effect" not in described(wire, "tuned")["segment.ms"].documentation
    throttled = "leader.replication.throttled.replicas"
    assert alter(wire, "tuned", ("segment.ms", DELETE, None), (throttled, APPEND, "0:1")) == 0
    broker.engine.alter_topic("tuned", cleanup="compact")
    assert topic_configs() == {
        "min.cleanable.dirty.ratio": "0.01",
        "cleanup.policy": "compact",
        throttled: "0:1",
    }
    flush = messages.AlterableConfig("flush.ms", "7")
    wire.ask(messages.AlterConfigsRequest([messages.AlterConfigsResource(TOPIC, "tuned", [flush])]))
    assert topic_configs() == {"flush.ms": "7"}


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        ("retention.ms", "0", "0"),
        ("retention.ms", str(2**63 - 1), str(2**63 - 1)),
        ("retention.bytes", "0", "0"),
        ("retention.bytes", "-7", "-7"),
        ("compression.type", "uncompressed", "uncompressed"),
        ("cleanup.policy", "delete, compact", "delete,compact"),
        ("cleanup.policy", "", ""),
        ("max.message.bytes", "1048576", "1048576"),
        ("max.message.bytes", "20000000", "20000000"),
        ("remote.storage.enable", "False", "false"),
        ("remote.copy.lag.ms", "+5", "5"),
        ("leader.replication.throttled.replicas", *[",".join(f"{n}:1" for n in range(150))] * 2),
    ],
    ids=lambda text: text[:30],
)
def test_a_config_comes_back_as_kafka_shows_it(name, value, shown):
    changed = settings_with(DEFAULTS, changes_for("t", DEFAULTS, {name: value}))
    assert configs_of(changed, 1)[name] == shown
    assert settings_with(changed, changes_for("t", changed, {name: None})) == DEFAULTS


def test_all_configs_together_can_be_stored_and_an_empty_policy_removes_nothing():
    longest = {
        name: ",".join(f"{n}:1" for n in range(1_000, 1_142))
        if "throttled" in name
        else config.default
        for name, config in CONFIGS.items()
    }
    changes = changes_for("t", DEFAULTS, longest | {"cleanup.policy": ""})
    settings = settings_with(DEFAULTS, changes)
    assert not settings.compacts
    assert not settings.deletes


def test_deleting_a_config_of_a_later_kafka_changes_nothing(wire):
    wire.ask(create("mirrored"))
    assert alter(wire, "mirrored", ("of.kafka.9", DELETE, None), ("retention.ms", SET, "-1")) == 0
    assert described(wire, "mirrored")["retention.ms"].value == "-1"
    assert alter(wire, "mirrored", ("of.kafka.9", SET, "1")) == ErrorCode.INVALID_CONFIG


def test_the_first_topics_of_two_clusters_have_different_ids():
    def first_id(seed):
        with simulated(seed, nodes=1) as world, SimulatedBroker(world).wire() as wire:
            return wire.ask(create("first")).topics[0].topic_id

    assert first_id(1) != first_id(2)


def test_a_new_broker_takes_configs_and_the_longest_name_at_once(wire):
    (created,) = wire.ask(create("n" * 249, 20, configs={"segment.ms": "100"})).topics
    assert (created.error_code, created.error_message) == (0, None)
    assert described(wire, "n" * 249)["segment.ms"].value == "100"


def test_a_client_that_asks_for_its_rights_has_all(wire):
    wire.ask(create("allowed"))
    asked = MetadataRequest([MetadataRequestTopic(name="allowed")], False, True, True)
    answer, plain = wire.ask(asked, 10), wire.ask(metadata("allowed"), 10)
    cluster = wire.ask(DescribeClusterRequest(include_cluster_authorized_operations=True))
    assert answer.topics[0].topic_authorized_operations == 0b1101_1111_1000
    assert answer.cluster_authorized_operations == 0b1_1111_1010_0000
    assert cluster.cluster_authorized_operations == answer.cluster_authorized_operations
    assert plain.topics[0].topic_authorized_operations == plain.cluster_authorized_operations < 0


def test_partitions_are_added_and_never_removed(broker, wire):
    def extend(count):
        asked = messages.CreatePartitionsTopic("growing", count, None)
        return wire.ask(messages.CreatePartitionsRequest([asked])).results[0].error_code

    wire.ask(create("growing", 2))
    assert [extend(3), extend(3), extend(1)] == [0, *[ErrorCode.INVALID_PARTITIONS] * 2]
    assert produced(wire.ask(produce("growing", batch(b"1"), 2))).error_code == 0
    broker.engine.alter_topic("growing", partitions=4)
    broker.engine.offsets("growing")  # which waits for the leaders
    assert produced(wire.ask(produce("growing", batch(b"1"), 3))).error_code == 0


def test_an_assignment_of_replicas_must_be_possible(wire):
    def created(*rows):
        rows = [messages.CreatableReplicaAssignment(*row) for row in rows]
        request = messages.CreateTopicsRequest([messages.CreatableTopic("placed", -1, -1, rows)])
        return wire.ask(request).topics[0].error_code

    def extended(*lists):
        rows = list(map(messages.CreatePartitionsAssignment, lists))
        asked = messages.CreatePartitionsTopic("placed", 3, rows)
        return wire.ask(messages.CreatePartitionsRequest([asked])).results[0].error_code

    wrong = [[(0, [1]), (1, [1, 2])], [(0, [1, 1])], [(0, [])], [(1, [1])], [(0, [1]), (0, [1])]]
    assert {created(*rows) for rows in wrong} == {ErrorCode.INVALID_REPLICA_ASSIGNMENT}
    assert created((1, [1]), (0, [1])) == 0
    assert extended([1, 2]) == extended([1], [1]) == ErrorCode.INVALID_REPLICA_ASSIGNMENT
    assert extended([0]) == 0


def test_the_size_of_a_partition_grows_with_its_records(wire):
    def size():
        asked = messages.DescribeLogDirsRequest([messages.DescribableLogDirTopic("sized", [0])])
        ((topic,),) = [directory.topics for directory in wire.ask(asked).results]
        return topic.partitions[0].partition_size

    wire.ask(create("sized", 2))
    wire.ask(produce("sized", batch(bytes(500_000))))
    assert 500_000 < size() < 510_000


@pytest.mark.processes
@pytest.mark.parametrize("creates", [True, False])
def test_settings_say_whether_a_named_topic_is_created_and_how(tmp_path, creates):
    config = StreamingConfig(kafka=KafkaSettings(create_topics=creates, partitions=2))
    with (
        StreamingEngine.open(tmp_path, config=config, kafka="127.0.0.1:0") as engine,
        Wire(engine.kafka_address) as wire,
    ):
        (named,) = wire.ask(metadata("named", creates=True)).topics
        unknown = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        assert (named.error_code, len(named.partitions)) == ((0, 2) if creates else (unknown, 0))
        assert wire.ask(create("asked", -1)).topics[0].num_partitions == 2
        assert engine.list_topics() == ["asked", "named"][: 1 + creates]
        found = described(wire, "1", BROKER)
    assert found["auto.create.topics.enable"].value == str(creates).lower()
    assert (found["num.partitions"].value, found["num.partitions"].config_source) == (
        "2",
        FROM_FILE,
    )
