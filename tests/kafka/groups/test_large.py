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
    for member in members:
        member.wire.close()
        member.wire = broker.wire()
    ask_until(
        member.wire, m.DescribeGroupsRequest(["g"]), lambda found: not found.groups[0].error_code
    )
    described = broker.call(lambda: broker.engine._inner.group("g").describe())
    assert [len(found.topics) for found in described.members] == [1_000] * 50


@pytest.mark.release
def test_in_the_classic_protocol(broker, member):
    members = [member(group_instance_id=str(n), **consumer_protocols(n)) for n in range(50)]
    for joiner in members:
        joiner.begin_join()
    joined = [member.end_join() for member in members]
    (led,) = [answer for answer in joined if answer.members]
    assert len(led.members) == 50
    given = {member.name: consumer_format.assignment_of({"orders": (0,)}) for member in members}
    (leader,) = [member for member in members if member.name == led.leader]
    assert leader.sync(given).error_code == 0
    restart(broker, members)
    assert {member.name: member.sync().assignment for member in members} == given
    assert [member.heartbeat() for member in members] == [ErrorCode.NONE] * 50
    assert leader.commit("orders", 5) == 0


@pytest.mark.release
def test_in_the_protocol_of_kip_848(broker, member):
    members = [member() for _ in range(50)]
    for number, joiner in enumerate(members):
        joiner.name = f"member-{number}"
        assert beat(joiner, subscribed_topic_names=subscription(number)).error_code == 0
    restart(broker, members)
    assert [beat(member, member.generation).error_code for member in members] == [
        ErrorCode.NONE
    ] * 50
    (found,) = joiner.wire.ask(m.ConsumerGroupDescribeRequest(["g"])).groups
    assert {member.member_id: member.subscribed_topic_names for member in found.members} == {
        member.name: sorted(subscription(number)) for number, member in enumerate(members)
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
    for joiner, request in zip(members, requests, strict=True):
        joiner.wire.send(request)
    for joiner, request in zip(members, requests, strict=True):
        found = joiner.wire.receive(request).topics
        assert [topic.name for topic in found] == [topic.name for topic in request.topics]
        assert [topic.name for topic in found if not topic.error_code] == [request.topics[0].name]
    assert 1 <= len(asked) <= 5
