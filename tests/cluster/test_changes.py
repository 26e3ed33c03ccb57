"""Tests what the table and its followers keep up step by step equals a computation from scratch."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase

import pytest

from aegis_cluster.basics.changes import KEPT_MIN, ChangeCursor, ChangedKeys
from aegis_cluster.broker.groups.decisions import SubscribedTopic, Topics
from aegis_cluster.broker.metadata.requests import to_list
from aegis_cluster.client.connection.metadata import Metadata
from aegis_cluster.cluster import controller
from aegis_cluster.cluster.metadata_table import TableLoader
from aegis_cluster.errors import Refused
from aegis_cluster.ids import CDC_TOPIC, LogId, LogIndex
from aegis_cluster.kafka.groups.patterns import Pattern
from aegis_cluster.kafka.offsets_topic import visible_changes
from aegis_cluster.wire.descriptions import TopicSettings, topic_to_fields
from aegis_cluster.wire.messages import records as wire
from tests.cluster.test_controller import node, table_of

NAMES = [f"t{number}" for number in range(11)] + [CDC_TOPIC]
SEEDS = range(6)
STEPS = 150


def decide(table, rng):
    name, nodes = rng.choice(NAMES), sorted(table.nodes)
    size = len(table.topics[name].partitions) if name in table.topics else 1
    alter = {"name": name, "partitions": None, "changes": {}}
    match rng.randrange(10):
        case 0 | 1 | 2:
            counts = {"partitions": rng.randint(1, 5), "replicas": rng.randint(1, 3)}
            return controller.create_topic(table, name=name, settings=TopicSettings(), **counts)
        case 3:
            return controller.delete_topic(table, name)
        case 4:
            return controller.alter_topic(table, **alter | {"partitions": size + 2})
        case 5:
            changes = {"retention_ms": rng.randint(1, 10**6)}
            return controller.alter_topic(table, **alter | {"changes": changes})
        case 6:
            return controller.alter_topic(table, replicas=rng.randint(1, 3), **alter)
        case 7:
            where = {"partition": rng.randrange(size), "nodes": rng.sample(nodes, 2)}
            return controller.assign_replicas(table, topic=name, **where)
        case 8:
            info = replace(node(rng.randint(1, 5)), incarnation=f"{rng.randrange(2)}")
            return controller.register_node(table, info)
    return controller.grant_producer_ids(table)


def tables(rng):
    """Yield the table after each of many random commands; at times it comes from a snapshot."""
    table = table_of(4)
    for _ in range(STEPS):
        with suppress(Refused):
            if (command := decide(table, rng)) is not None:
                table.apply(LogIndex(table.index + rng.randint(1, 2)), command)
        if rng.random() < 0.03:
            loader = TableLoader()
            for chunk in table.slices():
                loader.add(chunk)
            table = loader.table
        yield table


def by_log(table):
    return {
        partition.log_id: (info.name, info.settings, partition)
        for info in table.topics.values()
        for partition in info.partitions
    }


def differing(old, new):
    return {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}


@pytest.mark.parametrize("seed", SEEDS)
def test_the_counts_of_the_table_are_those_of_its_topics(seed):
    for table in tables(random.Random(seed)):
        rows = [partition for _, _, partition in by_log(table).values()]
        assert dict(table.replica_counts) == Counter(
            member for row in rows for member in row.replicas
        )
        assert dict(table.leads) == Counter(row.replicas[0] for row in rows)
        users = [info for info in table.topics.values() if info.role.replicas == "user"]
        assert dict(table.widths) == Counter(info.replication_factor for info in users)
        assert table.own_topics == table.topics.keys() - {info.name for info in users}
        assert sorted(table.logs()) == sorted(row.log_id for row in rows)
        assert all(table.partition_of(row.log_id)[1] == row for row in rows)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_follower_hears_of_every_log_and_topic_that_has_changed(seed):
    rng, logs, topics = random.Random(seed), ChangeCursor(), ChangeCursor()
    seen_logs, seen_topics, reported = {}, {}, 0
    for table in tables(rng):
        if rng.random() < 0.4:
            changed, names = logs.take(table.changed_logs), topics.take(table.changed_topics)
            assert changed is None or differing(seen_logs, by_log(table)) <= set(changed)
            assert names is None or differing(seen_topics, table.topics) <= set(names)
            seen_logs, seen_topics = by_log(table), dict(table.topics)
            reported += bool(changed)
    assert reported > STEPS // 10


def reply_to(request, table, *, is_old=False):
    """is_old: as release 0.2, which passes over the newer fields."""
    asked = wire.AskMetadata(*list(request)[:3]) if is_old else request
    listed, names = to_list(table, asked)
    there = [table.topics[name] for name in names if name in table.topics]
    led = [
        wire.TopicWithLeaders(topic_to_fields(info), [1] * len(info.partitions)) for info in there
    ]
    reply = wire.Metadata("c", table.index, 1, [], led)
    if listed is not wire.Listed.ASKED:
        reply.listed, reply.deleted = listed, [name for name in names if name not in table.topics]
    return reply


@pytest.mark.parametrize("seed", SEEDS)
def test_a_client_that_gets_changes_has_what_it_would_get_by_asking_for_everything(seed):
    rng, kinds = random.Random(seed), Counter()
    metadata, follower, mirror = Metadata(), ChangeCursor(), {}
    for table in tables(rng):
        if rng.random() < 0.03:
            metadata, follower = Metadata(), ChangeCursor()
            first = wire.AskMetadata(0, None, False, None, rng.choice([0, 1_000]))
            assert metadata.merge(reply_to(first, table), None)
        if rng.random() < 0.1:
            metadata.invalidate(rng.choice(NAMES))
        if rng.random() < 0.5:
            continue
        names = None if rng.random() < 0.3 else rng.sample(NAMES, rng.randrange(3))
        request = metadata.request(names, leaders=rng.random() < 0.3)
        reply = reply_to(request, table, is_old=rng.random() < 0.2)
        assert metadata.merge(reply, request.topics)
        kinds[reply.listed] += 1
        for name in NAMES if names is None else names:
            assert metadata.topics.get(name) == table.topics.get(name)
        if names is None:
            mirror |= visible_changes(metadata, follower, mirror)
            assert {name: info for name, info in mirror.items() if info} == table.topics
    assert kinds[wire.Listed.CHANGED] > STEPS // 10


def test_a_reply_has_only_the_topics_that_have_changed():
    table, metadata = table_of(3), Metadata()

    def apply(command):
        table.apply(LogIndex(table.index + 1), command)

    def create(name):
        counts = {"partitions": 2, "replicas": 3}
        apply(controller.create_topic(table, name=name, settings=TopicSettings(), **counts))

    for name in NAMES:
        create(name)
    metadata.merge(reply_to(metadata.request(None), table), None)
    create("new")
    apply(controller.delete_topic(table, "t3"))
    assert to_list(table, metadata.request(None, leaders=False))[1] == ["new", "t3"]


def test_the_matches_of_patterns_follow_the_topics():
    rng, topics, pattern = random.Random(1), Topics({}, LogId(0)), Pattern("t1.*")
    for _ in range(STEPS):
        topics.put(rng.choice(NAMES), rng.choice([None, SubscribedTopic(LogId(1), 1)]))
        wanted = {name for name in topics.known if fnmatchcase(name, "t1*")}
        assert topics.matching("t1*") == wanted
        assert pattern.among(topics.known) == sorted(wanted)


def test_no_more_changes_are_kept_than_the_table_has_entries():
    changes = ChangedKeys()
    for version in range(1, 101):
        changes.version = version
        changes.note([version], 2 * KEPT_MIN)
    assert changes.since(100 - 2 * KEPT_MIN) == list(range(101 - 2 * KEPT_MIN, 101))
    assert changes.since(99 - 2 * KEPT_MIN) is None
    assert changes.since(100) == []
    assert changes.since(101) is None, "the table is older than the one that was followed"
