"""`aegis explain` and `aegis group` judge a share group by its subscriptions."""

from __future__ import annotations

from functools import partial

from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.kafka.share.acknowledging import ACCEPT
from aegis_cluster.monitoring.explain import gather
from tests.kafka.share.members import Member, prepare, write


def test_a_share_group_is_explained_by_what_its_members_settle(broker, wire):
    engine, look = broker.engine._inner, partial(cluster_status, broker.world.bootstrap, 10)

    def explained():
        findings = broker.call(gather.group, engine, look, "g", 1).findings
        lag = sum(broker.call(engine.group("g").lag).values())
        return [finding.code for finding in findings], lag

    prepare(wire)
    write(wire, b"0", b"1")
    a = Member(broker)
    assert a.take() == {0: 1, 1: 1}
    assert explained() == (["not_settling"], 2)
    assert a.say(ACCEPT, 0, 1) == 0
    assert explained() == (["keeps_up"], 0)
    readers = [
        f.what for f in broker.call(gather.topic, engine, look, "t").findings if "g" in f.who
    ]
    assert readers == ["Subscription g has 1 consumer, and nothing waits."]
    a.leave()
    write(wire, b"2")
    assert explained() == (["no_consumers"], 1)
