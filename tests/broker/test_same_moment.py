"""Two decisions about the same thing may coincide: a timeout and a request, or two requests.

Each must take the other into account before it is committed. Otherwise the log gets a command
that contradicts the one before it, and no node can apply it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.broker.transactions.table import TransactionStateMachine
from aegis_cluster.errors import InvariantBroken
from aegis_cluster.wire.protocol import Api
from tests.broker.groups.test_failover import TIMEOUT_MS as SESSION_MS
from tests.broker.groups.test_failover import Group
from tests.broker.harness import Client, Cluster, Host, topic_fields
from tests.broker.transactions.test_failover import TIMEOUT_MS as TRANSACTION_MS
from tests.broker.transactions.test_failover import Producer
from tests.planted import assert_found, fails

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

TICK_MS = 50


def ready() -> Cluster:
    cluster = Cluster()
    cluster.topic()
    for topic in ("__groups", "__transactions"):
        assert Client(cluster, cluster.elect()).ask(Api.INTERNAL_TOPIC, [topic]).code == 0
    cluster.settle()
    return cluster


class Moment(NamedTuple):
    """A host, the time until a timeout is due there, and the requests that arrive with it."""

    host: Host
    wait_ms: int
    asked: Sequence[tuple[Api, Sequence[Any]]]

    def come(self) -> None:
        """Sends the requests when the timeout is due. No commit comes before all are decided."""
        cluster, host = self.host.cluster, self.host
        clients = [Client(cluster, host) for _ in self.asked]
        cluster.tick(max(0, self.wait_ms // TICK_MS - 1))
        cluster.now_ms += 3 * TICK_MS
        for place, (client, (api, fields)) in enumerate(zip(clients, self.asked, strict=True)):
            client.send(api, fields)
            if place == 0:
                host.alive.turn(cluster.now_ms)
        cluster.settle()
        cluster.tick(10)


def check_whole(cluster: Cluster) -> None:
    """Checks that every replica has applied its log, also after a restart."""
    for host in list(cluster.alive):
        cluster.kill(host)
        host.start()
        cluster.elect()
        cluster.tick(10)
    for host in cluster.alive:
        for partition in host.alive.manager.partitions.values():
            assert partition.integrity.damage is None, partition.integrity.damage


def come_and_check(moment: Moment) -> None:
    moment.come()
    check_whole(moment.host.cluster)


def a_transaction(cluster: Cluster) -> Moment:
    """A transaction is committed, aborted by an operator and by its timeout, and begun again."""
    log_id = cluster.elect().alive.table.topics["t"].partitions[0].log_id
    producer = Producer(cluster)
    producer.begin()
    assert producer.join(["t", 0]) is None
    assert producer.write(log_id, b"x")
    return Moment(
        producer.coordinator,
        TRANSACTION_MS,
        [
            (Api.TRANSACTION_END, ["x", *producer.identity, True]),
            (Api.TRANSACTION_ABORT, ["x", *producer.identity]),
            (Api.TRANSACTION_INIT, ["x", TRANSACTION_MS, "there", "second", None]),
            (Api.TRANSACTION_END, ["x", *producer.identity, False]),
        ],
    )


def a_member(cluster: Cluster) -> Moment:
    """A member's session ends while it leaves and another process joins under its name."""
    member = Group(cluster)
    member.beat()
    again = ["g", "m", "another", False, ["t"], SESSION_MS, "here", 0, {}]
    return Moment(
        member.coordinator,
        SESSION_MS,
        [
            (Api.GROUP_LEAVE, ["g", "m", "session"]),
            (Api.GROUP_BEAT, again),
            (Api.GROUP_DELETE, ["g"]),
            (Api.GROUP_BEAT, again),
        ],
    )


def a_topic(cluster: Cluster) -> Moment:
    """A topic is created twice, deleted twice and created again."""
    return Moment(
        cluster.elect(),
        0,
        [
            (Api.CREATE_TOPIC, topic_fields("new")),
            (Api.CREATE_TOPIC, topic_fields("new", token="other")),
            (Api.DELETE_TOPIC, ["new"]),
            (Api.DELETE_TOPIC, ["new"]),
            (Api.CREATE_TOPIC, topic_fields("new", token="third")),
        ],
    )


THINGS = [a_transaction, a_member, a_topic]


@pytest.mark.parametrize("thing", THINGS, ids=lambda thing: thing.__name__)
def test_every_node_can_apply_simultaneous_decisions(thing: Callable[[Cluster], Moment]) -> None:
    cluster = ready()
    come_and_check(thing(cluster))


def transactions_are_decided_on_what_is_committed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        TransactionStateMachine, "get", lambda self, name: self.table.transactions.get(name)
    )


def topics_are_decided_on_what_is_committed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MetadataStateMachine, "ahead", property(lambda self: self.table.copy()))


MISTAKES = [
    (a_transaction, transactions_are_decided_on_what_is_committed),
    (a_topic, topics_are_decided_on_what_is_committed),
]


@pytest.mark.parametrize(("thing", "mistake"), MISTAKES, ids=lambda function: function.__name__)
def test_a_planted_mistake_is_found(
    thing: Callable[[Cluster], Moment], mistake: Callable[[pytest.MonkeyPatch], None]
) -> None:
    moments = [thing(ready()), thing(ready())]  # both are prepared without the mistake
    is_found = fails(lambda: come_and_check(moments.pop()), AssertionError, InvariantBroken)
    assert_found(mistake, is_found)
