"""A change of a topic's settings needs `delete` exactly if it would remove a record that stays now.

The model looks at records, one by one. All pairs of old and new settings are tried, in every
request that changes settings.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from itertools import product
from typing import NamedTuple

import pytest

from aegis_cluster.errors import Forbidden
from aegis_cluster.kafka.admin.configs import SET, TOPIC
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import topics as kafka
from aegis_cluster.testing import simulated
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.messages.records import AlterTopic, ChangeTopics
from tests.kafka.guarded import GuardedBroker
from tests.planted import assert_found, replacing
from tests.security.acl.cluster import allow, keyed

HOUR, GIGA = 3_600_000, 10**9
CLEANUPS = ("delete", "compact", "compact,delete", "")


class Policy(NamedTuple):
    cleanup: str
    retention_ms: int | None
    retention_bytes: int | None

    def changes_to(self, new):
        return {
            name: value for name, value in new._asdict().items() if value != getattr(self, name)
        }


class Record(NamedTuple):
    age_ms: float
    bytes_after: float
    is_replaced: bool

    def stays(self, policy):
        words = policy.cleanup.split(",")
        is_old = policy.retention_ms is not None and self.age_ms > policy.retention_ms
        is_over = policy.retention_bytes is not None and self.bytes_after > policy.retention_bytes
        if "delete" in words and (is_old or is_over):
            return False
        return not ("compact" in words and self.is_replaced)


def policies(*limits):
    times, sizes = ([None, *(limit * unit for limit in limits)] for unit in (HOUR, GIGA))
    return [Policy(*fields) for fields in product(CLEANUPS, times, sizes)]


POLICIES = policies(1, 2)
BETWEEN = (0, 1.5, 2.5, 1_000)
RECORDS = [Record(a * HOUR, b * GIGA, c) for a, b, c in product(BETWEEN, BETWEEN, (False, True))]


def loses_records(old, new):
    return any(record.stays(old) and not record.stays(new) for record in RECORDS)


def wrong_pairs():
    others = {"compression": "zstd", "max_message_bytes": 1_000, "tombstone_retention_ms": 10**9}
    settings = {policy: TopicSettings(**policy._asdict()) for policy in policies(1, 2, 3)}
    return [
        (old, new)
        for old, new in product(settings, repeat=2)
        for after in (settings[new], replace(settings[new], **others))
        if after.keeps_less_than(settings[old]) != loses_records(old, new)
    ]


def test_the_rule_equals_the_model():
    assert wrong_pairs() == []


# ---- through the protocols; `ann` may change settings, and `bob` may also delete


class Native:
    """`send` takes rows of topic, old and new policy. It sends them all at once, and returns which
    were allowed."""

    def __init__(self, cluster, topics):
        self.cluster = cluster
        cluster.topics(*topics, partitions=1)
        rules = allow("ann", "alter_configs", "topic", "*")
        cluster.enforce([*rules, *allow("bob", "alter_configs delete", "topic", "*")])

    def policies(self, topics):
        table = self.cluster.shards[0].table
        return [policy_of(table.topics[topic].settings) for topic in topics]

    def send(self, user, rows):
        requests = [
            AlterTopic(topic, None, old.changes_to(new) or new._asdict())
            for topic, old, new in rows
        ]
        errors = self.cluster.run(user, lambda engine: self.ask(engine, requests))
        assert {type(error) for error in errors if error} <= {Forbidden}
        return [not error for error in errors]

    race = send

    async def ask(self, engine, requests):
        await engine.cluster.controller_endpoint(engine.deadline(None))
        asked = (
            engine.cluster.ask_controller(request, engine.deadline(None)) for request in requests
        )
        replies = await asyncio.gather(*asked, return_exceptions=True)
        return [isinstance(reply, Exception) and reply for reply in replies]


class NativeTogether(Native):
    async def ask(self, engine, requests):
        request = ChangeTopics([(request.api, list(request)) for request in requests])
        reply = await engine.cluster.ask_controller(request, engine.deadline(None))
        return [code and error_from_reply(code, fields) for code, *fields in reply.results]


class KafkaIncremental:
    NAMES = Policy("cleanup.policy", "retention.ms", "retention.bytes")

    def __init__(self, broker, topics):
        self.broker = broker
        broker.admin.ask(kafka.CreateTopicsRequest([kafka.CreatableTopic(t, 1, 1) for t in topics]))
        right = "alter_configs topic *"
        self.wires = {"ann": broker.user("ann", right)}
        self.wires["bob"] = broker.user("bob", right, "delete topic *")

    def policies(self, topics):
        table = self.broker.world.nodes[0]._processes[0].shard.table
        return [policy_of(table.topics[topic].settings) for topic in topics]

    def send(self, user, rows):
        return self.allowed(self.wires[user].ask(self.request(rows)))

    def race(self, user, rows):
        """A request names a topic once, and a connection has one at a time."""
        wires = [self.broker.login(user) for _ in rows]
        requests = [self.request([row]) for row in rows]
        for wire, request in zip(wires, requests, strict=True):
            wire.send(request)
        return [self.allowed(wire.receive(requests[0]))[0] for wire in wires]

    def allowed(self, answer):
        codes = [row.error_code for row in answer.responses]
        assert {*codes} <= {0, ErrorCode.TOPIC_AUTHORIZATION_FAILED}, answer
        return [code == 0 for code in codes]

    def configs(self, fields):
        return [(getattr(self.NAMES, k), str(-1 if v is None else v)) for k, v in fields.items()]

    def request(self, rows):
        resources = []
        for topic, old, new in rows:
            configs = self.configs(old.changes_to(new))
            steps = [kafka.IncrementalAlterableConfig(name, SET, text) for name, text in configs]
            resources.append(kafka.IncrementalAlterConfigsResource(TOPIC, topic, steps))
        return kafka.IncrementalAlterConfigsRequest(resources)


class KafkaWhole(KafkaIncremental):
    def request(self, rows):
        resources = []
        for topic, _, new in rows:
            fields = new._asdict()
            for name, default in (("cleanup", "delete"), ("retention_bytes", None)):
                if fields[name] == default:  # what is left out gets its default
                    del fields[name]
            configs = [kafka.AlterableConfig(*config) for config in self.configs(fields)]
            resources.append(kafka.AlterConfigsResource(TOPIC, topic, configs))
        return kafka.AlterConfigsRequest(resources)


def policy_of(settings):
    return Policy(*(getattr(settings, name) for name in Policy._fields))


@contextmanager
def opened(protocol, topics):
    if issubclass(protocol, Native):
        with keyed(nodes=1) as cluster:
            yield protocol(cluster, topics)
    else:
        with simulated(nodes=1) as world:
            yield protocol(GuardedBroker(world), topics)


def set_all(protocol, topics, wanted):
    rows = zip(topics, protocol.policies(topics), wanted, strict=True)
    rows = [(topic, old, new) for topic, old, new in rows if old != new]
    assert not rows or all(protocol.send("bob", rows))
    assert protocol.policies(topics) == wanted


@pytest.mark.simulation
@pytest.mark.parametrize("protocol", [Native, KafkaIncremental, NativeTogether, KafkaWhole])
def test_every_change_needs_delete_exactly_if_it_loses_records(protocol):
    topics = [f"t{number}" for number in range(len(POLICIES))]
    with opened(protocol, topics) as asking:
        for new in POLICIES:
            set_all(asking, topics, POLICIES)
            rows = [(topic, old, new) for topic, old in zip(topics, POLICIES, strict=True)]
            answers = zip(POLICIES, asking.send("ann", rows), asking.policies(topics), strict=True)
            for old, is_allowed, now in answers:
                wanted = (False, old) if loses_records(old, new) else (True, new)
                assert (is_allowed, now) == wanted, f"from {old} to {new}"


def races():
    """Return a policy and two changes of it, which are harmless unless both are made."""
    for old, first, second in product(policies(1), repeat=3):
        both = first._replace(**old.changes_to(second))
        if len(old.changes_to(first)) == len(old.changes_to(second)) == 1 and [
            loses_records(old, new) for new in (first, second, both)
        ] == [False, False, True]:
            yield old, first, second


@pytest.mark.simulation
@pytest.mark.parametrize("protocol", [Native, NativeTogether, KafkaIncremental])
def test_two_changes_at_once_lose_no_records_either(protocol):
    cases = list(races())
    assert cases
    with opened(protocol, ["t"]) as asking:
        for old, *news in cases:
            set_all(asking, ["t"], [old])
            assert sorted(asking.race("ann", [("t", old, new) for new in news])) == [False, True]
            assert not loses_records(old, *asking.policies(["t"]))


# ---- planted mistakes


def overlooks_limits_that_begin_to_count(self, other):
    return RIGHT(self, replace(other, cleanup="compact,delete" if other.compacts else "delete"))


def overlooks_a_lower_size(self, other):
    has_both = self.retention_bytes and other.retention_bytes
    return RIGHT(replace(self, retention_bytes=other.retention_bytes) if has_both else self, other)


RIGHT = TopicSettings.keeps_less_than


@pytest.mark.mistakes
@pytest.mark.parametrize("mistake", [overlooks_limits_that_begin_to_count, overlooks_a_lower_size])
def test_a_planted_mistake_is_found(mistake):
    assert_found(
        replacing(TopicSettings, "keeps_less_than", mistake),
        lambda: any(loses_records(old, new) for old, new in wrong_pairs()),
    )
