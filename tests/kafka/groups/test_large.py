"""50 members with 1,000 topics each stay members when their node starts again."""

from __future__ import annotations

from contextlib import ExitStack
from random import Random

import pytest

from aegis_cluster.broker.metadata.requests import MetadataRequests
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.messages import groups as m
from tests.kafka.groups.members import Member
from tests.kafka.groups.test_requests import beat
from tests.kafka.requests import metadata
from tests.kafka.wire import ask_until, await_coordinators

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

_rng = Random(1)
NAMES = [f"tenants.{_rng.randbytes(30).hex()}.orders" for _ in range(1_200)]


def subscription(number: int) -> list[str]:
    return ["orders", *Random(number).sample(NAMES, 999)]


def consumer_protocols(number: int) -> dict:
    """The fields of Java's JoinGroup, which has its subscription twice."""
    data = consumer_format.subscription_of(subscription(number))
    protocols = [m.JoinGroupRequestProtocol(name, data) for name in ("range", "sticky")]
    return {"protocol_type": "consumer", "protocols": protocols}


@pytest.fixture
def member(broker):
    broker.engine.create_topic("orders", partitions=4)
    await_coordinators(broker.bootstrap_servers, broker.wire)
    with ExitStack() as members:
        yield lambda **fields: members.enter_context(
            Member(broker.bootstrap_servers, "g", 9, broker.wire, **fields)
        )


def restart(broker, members):
    (node,) = broker.world.nodes
    node.kill()
    node.start()
    for one in members:
        one.wire.close()
        one.wire = broker.wire()
    ask_until(
        one.wire, m.DescribeGroupsRequest(["g"]), lambda found: not found.groups[0].error_code
    )
    described = broker.call(lambda: broker.engine._inner.group("g").describe())
    assert [len(found.topics) for found in described.members] == [1_000] * 50


@pytest.mark.release
def test_in_the_classic_protocol(broker, member):
    members = [member(group_instance_id=str(n), **consumer_protocols(n)) for n in range(50)]
    for one in members:
        one.begin_join()
    joined = [one.end_join() for one in members]
    (led,) = [one for one in joined if one.members]
    assert len(led.members) == 50
    given = {one.name: consumer_format.assignment_of({"orders": (0,)}) for one in members}
    (leader,) = [one for one in members if one.name == led.leader]
    assert leader.sync(given).error_code == 0
    restart(broker, members)
    assert {one.name: one.sync().assignment for one in members} == given
    assert [one.heartbeat() for one in members] == [ErrorCode.NONE] * 50
    assert leader.commit("orders", 5) == 0


@pytest.mark.release
def test_in_the_protocol_of_kip_848(broker, member):
    members = [member() for _ in range(50)]
    for number, one in enumerate(members):
        one.name = f"member-{number}"
        assert beat(one, subscribed_topic_names=subscription(number)).error_code == 0
    restart(broker, members)
    assert [beat(one, one.generation).error_code for one in members] == [ErrorCode.NONE] * 50
    (found,) = one.wire.ask(m.ConsumerGroupDescribeRequest(["g"])).groups
    assert {one.member_id: one.subscribed_topic_names for one in found.members} == {
        one.name: sorted(subscription(number)) for number, one in enumerate(members)
    }


def test_members_that_ask_for_their_topics_together_share_the_question(broker, member, monkeypatch):
    asked, reply = [], MetadataRequests._reply

    def noted(self, exchange, request):
        topics = request.topics
        asked.extend([topics] if topics is None or len(topics) >= 100 else [])
        reply(self, exchange, request)

    broker.engine.create_topic("refunds", partitions=1)
    monkeypatch.setattr(MetadataRequests, "_reply", noted)
    members = [member() for _ in range(20)]
    requests = [metadata(("orders", "refunds")[n % 2], *NAMES[n : n + 100]) for n in range(20)]
    for one, request in zip(members, requests, strict=True):
        one.wire.send(request)
    for one, request in zip(members, requests, strict=True):
        found = one.wire.receive(request).topics
        assert [topic.name for topic in found] == [topic.name for topic in request.topics]
        assert [topic.name for topic in found if not topic.error_code] == [request.topics[0].name]
    assert 1 <= len(asked) <= 5
