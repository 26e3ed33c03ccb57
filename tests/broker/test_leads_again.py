"""A deposed leader loses its uncommitted entries, leads again and gets the same request again.

The request must then succeed, so the leader must have forgotten all that it had not committed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker import command_log
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.event_frames import NO_STREAM
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, batch, topic_fields
from tests.planted import assert_found, fails

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.protocol import Reply, WireBuffer


@dataclass
class Write:
    """A client's request to the leader of one log, and a check that a replica has applied it."""

    cluster: Cluster
    log_id: int
    api: Api
    fields: Sequence[Any]
    is_there: Callable[[Partition], bool]
    parts: Sequence[WireBuffer] = ()
    has_results: bool = False
    """The reply has a separate result for each requested item."""

    def send(self, client: Client) -> int:
        return client.send(self.api, self.fields, self.parts)

    def is_done(self, reply: Reply) -> bool:
        return reply.code == 0 and not (self.has_results and reply.fields[0][0][0])


def a_batch() -> Write:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    data = batch(b"once", producer=(7, 0, 0))
    fields = [[[log_id, "t", 0]]]
    return Write(
        cluster, log_id, Api.PRODUCE, fields, lambda p: p.high_watermark == 1, [data], True
    )


def events() -> Write:
    cluster = Cluster()
    log_id = cluster.topic(settings=TopicSettings(kind="eventstore")).partitions[0].log_id
    fields = [[[log_id, [["a", NO_STREAM, bytes(16), None]]]]]

    def is_there(partition: Partition) -> bool:
        return partition.state.of(EventStateMachine).stream("a") is not None

    return Write(cluster, log_id, Api.EVENT_APPEND, fields, is_there, [batch(b"once")], True)


def a_change() -> Write:
    cluster = Cluster()
    log_id = cluster.topic(settings=TopicSettings(kind="cdc")).partitions[0].log_id
    leader = Client(cluster, cluster.elect(log_id))
    assert leader.ask(Api.FEED_FENCE, [log_id, 1, "me"]).code == 0
    fields = [log_id, 1, "me", 5, 0, None]
    return Write(
        cluster, log_id, Api.FEED_APPEND, fields, lambda p: p.high_watermark == 1, [batch(b"once")]
    )


def a_topic() -> Write:
    cluster = Cluster()
    cluster.registered()

    def is_there(partition: Partition) -> bool:
        state_machine: Any = partition.state.state_machine
        return "new" in state_machine.table.topics

    return Write(cluster, METADATA_LOG, Api.CREATE_TOPIC, topic_fields("new"), is_there)


def of_the_clusters_own(topic: str, name: str) -> tuple[Cluster, int]:
    """Return a cluster with this internal topic, and the log that is responsible for `name`."""
    cluster = Cluster()
    cluster.topic()
    assert Client(cluster, cluster.elect()).ask(Api.INTERNAL_TOPIC, [topic]).code == 0
    placed = cluster.elect().alive.table.topics[topic].partitions
    return cluster, placed[partition_for(name.encode(), len(placed))].log_id


def a_member() -> Write:
    cluster, log_id = of_the_clusters_own("__groups", "g")
    fields = ["g", "me", "session", False, ["t"], 60_000, "here", 0, {}]

    def is_there(partition: Partition) -> bool:
        state_machine: Any = partition.state.state_machine
        return "g" in state_machine.table.groups

    return Write(cluster, log_id, Api.GROUP_BEAT, fields, is_there)


def a_transactional_id() -> Write:
    cluster, log_id = of_the_clusters_own("__transactions", "x")
    leader = Client(cluster, cluster.elect(log_id))
    assert leader.ask(Api.INIT_PRODUCER).code == 0, "the node has producer ids"
    fields = ["x", 60_000, "here", "token", None]

    def is_there(partition: Partition) -> bool:
        state_machine: Any = partition.state.state_machine
        return "x" in state_machine.table.transactions

    return Write(cluster, log_id, Api.TRANSACTION_INIT, fields, is_there)


def a_subscription() -> Write:
    cluster, log_id = of_the_clusters_own("__subscriptions", "t\0s")
    log = cluster.elect().alive.table.topics["t"].partitions[0].log_id
    rules = [1_000, 3, "", "round_robin", False]
    fields = ["t", "s", "have", "token", rules, [[log, 0]], True]

    def is_there(partition: Partition) -> bool:
        state_machine: Any = partition.state.state_machine
        return ("t", "s") in state_machine.table.subscriptions

    return Write(cluster, log_id, Api.SUBSCRIPTION_OPEN, fields, is_there)


WRITES = [a_batch, events, a_change, a_topic, a_member, a_transactional_id, a_subscription]


def check_is_done_again(make: Callable[[], Write]) -> None:
    write = make()
    cluster, log_id = write.cluster, write.log_id
    leader = cluster.elect(log_id)
    mine = leader.partition(log_id)
    cluster.isolate(leader.key.node)
    before = mine.log.last_index
    write.send(Client(cluster, leader))
    cluster.settle()
    end = mine.log.last_index
    assert end > before, "the entry to be lost was appended"
    cluster.until(lambda: cluster.leader(log_id) not in (None, leader), "another leader")
    cluster.heal()
    cluster.until(lambda: not mine.leads and mine.applied >= end, "the old one has followed")
    assert not write.is_there(mine), "the entry is lost"

    cluster.hand_over(log_id, leader)
    client = Client(cluster, leader)
    again = write.send(client)
    cluster.until(lambda: client.reply(again) is not None, "an answer")
    reply = client.reply(again)
    assert reply is not None
    assert write.is_done(reply), reply
    assert write.is_there(mine), "an acknowledged write is missing"


@pytest.mark.parametrize("make", WRITES, ids=lambda make: make.__name__)
def test_a_lost_write_succeeds_when_it_is_repeated(make: Callable[[], Write]) -> None:
    check_is_done_again(make)


@pytest.mark.parametrize("make", WRITES, ids=lambda make: make.__name__)
def test_the_repeat_fails_if_a_deposed_leader_forgets_nothing(make: Callable[[], Write]) -> None:
    def a_deposed_leader_forgets_nothing(patch: pytest.MonkeyPatch) -> None:
        patch.setattr(PartitionState, "leadership_lost", lambda self: None)
        patch.setattr(command_log.Coordinator, "is_current", True)
        patch.setattr(command_log.Coordinators, "tick", lambda self: None)

    assert_found(a_deposed_leader_forgets_nothing, fails(lambda: check_is_done_again(make)))
