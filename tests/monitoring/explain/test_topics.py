"""The explanations of topics: their partitions together, settings and readers."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from aegis_cluster import TopicConfig
from aegis_cluster.client.read.consumer_group import GroupDescription
from aegis_cluster.errors import RequestTimeout
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring.explain import gather
from aegis_cluster.monitoring.explain.topics import ObservedReader, ObservedTopic, explain_topic
from tests.monitoring.explain.test_partitions import LOST, THREE, WELL, dead

FIRST, SECOND = WELL, replace(WELL, name="orders/1", leader="node-2")
BILLING = ObservedReader("group", "billing", 2, 60)
TOPIC = ObservedTopic("orders", (FIRST, SECOND), {}, (BILLING,))
AWAY = dead(THREE)

CASES = {
    "works": (
        TOPIC,
        ["serves", "reader_behind"],
        [
            "2 partitions with 3 replicas each, 170 offsets. Leaders: node-1 (1) and node-2 (1).",
            "Group billing has 2 consumers, and 60 messages wait.",
        ],
    ),
    "changed settings, and nobody reads": (
        replace(TOPIC, settings={"retention": "30d", "cleanup": "compact"}, readers=()),
        ["serves", "settings", "no_readers"],
        ["differ from the defaults: retention 30d, cleanup compact."],
    ),
    "the one furthest behind comes first": (
        replace(TOPIC, readers=(ObservedReader("subscription", "mails", 0, 0), BILLING)),
        ["serves", "reader_behind", "reader"],
        ["Subscription mails has no consumers, and nothing waits."],
    ),
    "a node is dead": (
        replace(TOPIC, partitions=tuple(
            replace(partition, replicas=(*partition.replicas[:2], AWAY))
            for partition in TOPIC.partitions
        )),
        ["serves", "replica_missing", "reader_behind"],
        ["node-3 does not answer", "1 more finding like this: `aegis explain partition orders`."],
    ),
    "no leader": (
        replace(TOPIC, partitions=(FIRST, replace(LOST, name="orders/1")), readers=None),
        ["electing", "readers_unknown"],
        ["orders/1 has no leader", "a coordinator did not answer"],
    ),
    "no node reports it": (replace(TOPIC, partitions=()), ["not_reported"], ["No node"]),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES, ids=list(CASES))
def test_each_case_gives_its_findings(case: str) -> None:
    observed, codes, words = CASES[case]
    found = explain_topic(observed)
    assert [finding.code for finding in found] == codes
    text = " ".join(finding.what for finding in found)
    for word in words:
        assert word in text
    assert any(finding.blocks for finding in found) is (codes[0] != "serves")


class Engine:
    """A cluster with the topic orders, one group that reads it, and one that does not."""

    cluster = SimpleNamespace(metadata=SimpleNamespace(has_acls=False))
    deadline = float

    def __init__(self, *, answers: bool = True) -> None:
        self.answers = answers
        self.session = self

    async def describe_topic(self, _name: str, **_: Any) -> Any:
        return SimpleNamespace(settings=TopicConfig(retention="30d").settings())

    async def describe_groups(self, _timeout: float) -> list[GroupDescription]:
        if not self.answers:
            raise RequestTimeout("no answer")
        return [
            GroupDescription(name, "empty", 1, "node-1", (), {TopicPartition(topic, 0): 2})
            for name, topic in (("billing", "orders"), ("other", "flights"))
        ]

    async def list_subscriptions(self, *_: Any, **__: Any) -> list[Any]:
        return []


@pytest.fixture(autouse=True)
def groups_of_the_engine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gather, "describe_all", Engine.describe_groups)


@pytest.mark.parametrize("answers", [True, False])
def test_the_cluster_is_asked_for_settings_and_readers(*, answers: bool) -> None:
    partition = {
        "partition": 0,
        "group": 9,
        "leader": "node-1",
        "log_start": 0,
        "high_watermark": 5,
    }
    partition |= {"last_stable": 5, "replicas": ["node-1"], "in_sync": ["node-1"]}
    node = {"name": "node-1", "alive": True, "shards": []}

    async def look() -> dict[str, Any]:
        return {"nodes": [node], "topics": [{"name": "orders", "partitions": [partition]}]}

    engine: Any = Engine(answers=answers)
    found = asyncio.run(gather.topic(engine, look, "orders")).findings
    last = "Group billing has no consumers, and 3 messages wait." if answers else "Who reads it"
    starts = ["orders takes writes", "Settings that differ from the defaults: retention 30d.", last]
    assert len(found) == 3
    assert all(finding.what.startswith(start) for finding, start in zip(found, starts, strict=True))


def test_deleted_messages_do_not_wait_for_a_queue() -> None:
    at = TopicPartition("orders", 0)

    class WithQueue(Engine):
        async def list_subscriptions(self, *_: Any, **__: Any) -> list[Any]:
            return [SimpleNamespace(name="mails")]

        def persistent_subscription(self, *_: Any) -> Any:
            async def describe(**_: Any) -> Any:
                return SimpleNamespace(name="mails", consumers=(), positions={at: 1}, lag={at: 9})

            return SimpleNamespace(describe=describe)

    partition = {
        "partition": 0,
        "group": 9,
        "leader": "node-1",
        "log_start": 8,
        "high_watermark": 10,
    }
    partition |= {"last_stable": 10, "replicas": ["node-1"], "in_sync": ["node-1"]}
    node = {"name": "node-1", "alive": True, "shards": []}

    async def look() -> dict[str, Any]:
        return {"nodes": [node], "topics": [{"name": "orders", "partitions": [partition]}]}

    found = asyncio.run(gather.topic(WithQueue(), look, "orders")).findings
    assert "Subscription mails has no consumers, and 2 messages wait." in [
        finding.what for finding in found
    ]
