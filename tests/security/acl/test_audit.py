"""Tests what reaches the audit topic, at which rate, and who can write to it."""

from __future__ import annotations

import json
from collections import Counter
from contextlib import suppress

import pytest

from aegis_cluster.client.admin.quotas import set_quotas
from aegis_cluster.errors import Forbidden, InvalidTopic, TopicNotFound
from aegis_cluster.ids import AUDIT_TOPIC
from aegis_cluster.security.acl.model import Mode
from aegis_cluster.wire import audit_trail
from aegis_cluster.wire.messages.audit import AuditEntry, AuditKind, Event, RecordAudit
from aegis_cluster.wire.messages.quotas import Direction, Entity, QuotaChange
from tests.security.acl.cluster import allow, everything, keyed


def test_a_flood_is_bounded_and_counted_and_leaves_space_for_acts_and_other_users():
    trail, entries, per_second = audit_trail.AuditQueue(), [], Counter()
    for now_ms in range(0, 60_000, 50):
        for number in range(100 if now_ms < 5_000 else 0):
            trail.record(
                Event(AuditKind.REFUSED, "loud", "kafka", name=f"{now_ms}.{number}"), now_ms
            )
            trail.record(Event(AuditKind.REFUSED, "stuck", "kafka", name="\ud800" * 999), now_ms)
        if now_ms == 4_000:
            trail.record(Event(AuditKind.CHANGE, "admin", "native"), now_ms)
            trail.record(Event(AuditKind.REFUSED, "quiet", "http"), now_ms)
        taken = trail.take(now_ms)
        entries += taken
        per_second[now_ms // 1_000] += sum(entry.event.kind is AuditKind.REFUSED for entry in taken)
    times = Counter()
    for event, count, _ in entries:
        times[event.user or event.kind] += count
    assert max(per_second.values()) == audit_trail.REFUSALS_PER_S
    assert times["loud"] + times[AuditKind.LEFT_OUT] == times["stuck"] == 10_000
    assert (times["admin"], times["quiet"], bool(trail)) == (1, 1, False)
    assert [entry.age_ms for entry in entries if entry.event.kind is AuditKind.CHANGE] == [0]
    assert sum(entry.event.user == "stuck" for entry in entries) == 2


def entries_of(cluster):
    async def read(engine):
        return [json.loads(message.payload) for message in await engine.history(AUDIT_TOPIC, 999)]

    cluster.sleep(12)
    return cluster.run("admin", read)


async def try_all(engine):
    for name in ("secret", "secret", "mine"):
        with suppress(Forbidden):
            await engine.create_topic(name, exist_ok=True)


@pytest.mark.simulation
@pytest.mark.usefixtures("quiet")
def test_refusals_and_acts_are_recorded_also_after_the_leader_has_died():
    with keyed(shards=2) as cluster:
        cluster.change([*everything("admin"), *allow("ann", "all", "topic", "mine")])
        assert cluster.run("admin", lambda engine: engine.list_topics()) == []
        cluster.set_mode(Mode.AUDIT)
        cluster.run("ann", try_all)
        cluster.sleep(12)
        leader = cluster.shards[0].table.topics[AUDIT_TOPIC].partitions[0].replicas[0]
        cluster.world.nodes[leader.node - 1].kill()
        cluster.set_mode(Mode.ENFORCE)
        cluster.run("ann", try_all)
        quota = [QuotaChange(Entity("ann"), Direction.READ, 5)]
        cluster.run("admin", lambda e: set_quotas(e.cluster, quota, e.deadline(None)))
        many = [
            rule for number in range(40) for rule in allow("bob", "read", "topic", f"t{number}")
        ]
        cluster.change(many)
        entries = entries_of(cluster)
    refused = Counter()
    for entry in entries:
        if entry["kind"] != "act":
            refused[entry["kind"], entry["user"], entry["name"]] += entry["times"]
    assert refused.keys() == {("would_refuse", "ann", "secret"), ("refused", "ann", "secret")}
    assert min(refused.values()) >= 2  # a client may try several nodes
    details = " ".join(entry["detail"] for entry in entries if entry["user"] == "admin")
    for wanted in ("mode=audit", "mode=enforce", "read 5", *map(str, many)):
        assert wanted in details


@pytest.mark.simulation
@pytest.mark.usefixtures("quiet")
def test_nobody_forges_entries_and_a_right_on_all_topics_does_not_read_them():
    def forge(engine):
        entry = AuditEntry(Event(AuditKind.CHANGE, "bob", "kafka"), 1, 0)
        return engine.cluster.ask_any(RecordAudit([entry]), engine.deadline(None))

    with keyed() as cluster:
        with pytest.raises(InvalidTopic):
            cluster.topics(AUDIT_TOPIC)
        cluster.enforce(allow("ann", "all", "topic", "*"))
        cluster.sleep(1)
        with pytest.raises((Forbidden, TopicNotFound)):
            cluster.run("ann", lambda engine: engine.offsets(AUDIT_TOPIC))
        with pytest.raises(InvalidTopic):
            cluster.run("admin", lambda engine: engine.publish(AUDIT_TOPIC, {"user": "bob"}))
        for mode in (Mode.AUDIT, Mode.ENFORCE):
            cluster.set_mode(mode)
            with pytest.raises(Forbidden):
                cluster.run("admin", forge)
        assert "bob" not in {entry["user"] for entry in entries_of(cluster)}
        cluster.run("gateway-1", forge)
        assert "bob" in {entry["user"] for entry in entries_of(cluster)}
