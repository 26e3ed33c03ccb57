"""A node with a full disk accepts no messages; one with a failed disk stops. Neither loses any."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.reconcile import repair
from aegis_cluster.broker.replica import last_snapshot
from aegis_cluster.errors import AegisError, DiskFull, NotLeader, StorageFailed
from aegis_cluster.limits import KIB
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import SMALL, Client, Cluster, Host, batch
from tests.broker.test_repair import VALUES, filled, holds_all, lead_with
from tests.broker.test_repair import segments as segment_paths

if TYPE_CHECKING:
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import Member

pytestmark = pytest.mark.timeout(300)  # heavy computation; a busy machine needs longer

LIMITS = replace(SMALL, reserve_bytes=32 * KIB)


def fill_up(cluster: Cluster, host: Host, left: int) -> None:
    """Uses up the machine's disk as another program would."""
    host.disk.capacity = host.disk.used() + left
    store = host.store
    assert store is not None
    cluster.until(lambda: store.space.is_full, "the store notices")


def refusal(cluster: Cluster, host: Host, log_id: int) -> AegisError:
    client = Client(cluster, host)
    number = client.produce(log_id, batch(b"refused"))
    cluster.until(lambda: client.reply(number) is not None, "an answer")
    outcome = client.outcome(number)
    assert isinstance(outcome, AegisError)
    return outcome


def test_a_full_node_stops_leading_and_catches_up_when_there_is_space() -> None:
    cluster = Cluster(limits=LIMITS)
    log_id = cluster.topic().partitions[0].log_id
    full = cluster.elect(log_id)
    assert Client(cluster, full).stored(log_id, batch(b"before")) == 0
    fill_up(cluster, full, 20 * KIB)
    assert isinstance(refusal(cluster, full, log_id), DiskFull | NotLeader)
    cluster.until(lambda: cluster.leader(log_id) not in (None, full), "another leads", 2_000)
    leader = cluster.elect(log_id)
    client = Client(cluster, leader)
    for number in range(100):
        assert client.stored(log_id, batch(bytes(1_000))) == number + 1
    assert full.partition(log_id).log.last_index < 20, "the full node accepted nothing"
    assert "is full" in full.alive.damaged[0]["why"]
    cluster.tick(100)
    assert cluster.elect(log_id) is not full
    full.disk.capacity = None
    cluster.until(lambda: holds_all(full, cluster, log_id), "it catches up", 2_000)
    lead_with(cluster, full, log_id)
    assert len(Client(cluster, full).read(log_id)) == 101


def test_a_leader_sends_nothing_to_a_full_follower() -> None:
    cluster = Cluster(limits=LIMITS)
    log_id = cluster.topic().partitions[0].log_id
    leader = cluster.elect(log_id)
    full, other = cluster.followers(log_id)
    fill_up(cluster, full, 20 * KIB)
    member = cluster.member(full.key.node)
    progress = leader.partition(log_id).replica.progress[member]
    cluster.until(lambda: progress.held, "the leader has heard")
    sent: list[int] = []
    queue_raft = leader.alive.links.queue_raft

    def count(key: PeerKey, recipient: Member, **message: Any) -> None:
        if key.node == full.key.node and message["frames"] is not None:
            sent.append(len(message["frames"]))
        queue_raft(key, recipient, **message)

    leader.alive.links.queue_raft = count  # type: ignore[method-assign]
    client = Client(cluster, leader)
    for _ in range(50):
        client.stored(log_id, batch(bytes(1_000)))
    cluster.tick(100)
    assert sent == [], "the full follower would refuse every entry"
    words = [problem["why"] for problem in leader.alive.damaged]
    name = full.alive.context.name
    assert any(why.startswith(f"{name} takes no messages") and "t/0" in why for why in words)
    assert full.alive.damaged[0]["why"].startswith(f"The disk of {name} is full")
    leader.partition(log_id).step_aside()
    cluster.until(lambda: cluster.leader(log_id) not in (None, leader), "another leads")
    assert cluster.leader(log_id) is other, "the full node is not chosen"
    full.disk.capacity = None
    cluster.until(lambda: holds_all(full, cluster, log_id), "it goes on by itself", 2_000)
    assert all(not host.alive.damaged for host in cluster.alive)


def test_a_full_cluster_can_still_delete_a_topic_and_then_continues() -> None:
    cluster = Cluster(limits=LIMITS)
    old = cluster.topic("old").partitions[0].log_id
    log_id = cluster.topic("t").partitions[0].log_id
    client = Client(cluster, cluster.elect(old))
    for _ in range(100):
        client.stored(old, batch(bytes(1_000)))
    client = Client(cluster, cluster.elect(log_id))
    assert client.stored(log_id, batch(b"kept")) == 0
    for host in cluster.alive:
        fill_up(cluster, host, 10 * KIB)
    cluster.until(
        lambda: isinstance(refusal(cluster, cluster.elect(log_id), log_id), DiskFull), "full"
    )
    for host in cluster.alive:
        assert host.store is not None
        assert not host.store.space.is_exhausted, "the reserve is kept until it is needed"
    for host in list(cluster.alive):  # a start needs space as well
        cluster.kill(host)
        host.start()
    assert Client(cluster, cluster.elect(0)).ask(Api.DELETE_TOPIC, ["old"]).code == 0

    def has_space() -> bool:
        return not any(host.store is None or host.store.space.is_full for host in cluster.alive)

    cluster.until(has_space, "the topic's files are gone", 2_000)
    cluster.until(
        lambda: not cluster.elect(log_id).partition(log_id).admission.others_are_full,
        "it has heard",
    )
    client = Client(cluster, cluster.elect(log_id))
    assert client.stored(log_id, batch(b"more")) == 1
    assert client.read(log_id) == [b"kept", b"more"]


def test_a_replica_is_not_rebuilt_on_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the copy would fill the disk, and the shard would stop again after each restart."""
    monkeypatch.setattr(repair, "RAFT_APPEND_BYTES_MAX", 8 * KIB)
    cluster = Cluster(limits=LIMITS)
    log_id, _ = filled(cluster)
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    client = Client(cluster, cluster.elect(log_id))
    for value in VALUES:
        client.stored(log_id, batch(value))
    path = segment_paths(host, log_id)[-1]
    host.disk.flip_bit(path, host.disk.open(path).size() - 10)
    host.disk.capacity = host.disk.used() + 64 * KIB  # the leader's log has doubled meanwhile
    host.start()
    cluster.tick(200)
    assert host.partition(log_id).replica.damaged
    assert "is being rebuilt" in host.alive.damaged[-1]["why"]
    host.disk.capacity = None
    cluster.until(lambda: holds_all(host, cluster, log_id), "it goes on by itself", 2_000)


@pytest.mark.parametrize("damaged", [True, False])
def test_a_snapshot_is_fetched_only_once_there_is_space_for_it(
    damaged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Repeated attempts without space would only keep the leader busy."""
    monkeypatch.setattr(last_snapshot, "SNAPSHOT_FRAMES", 4)
    cluster = Cluster(limits=replace(LIMITS, reserve_bytes=8 * KIB))
    cluster.registered()
    assert Client(cluster, cluster.elect()).ask(Api.INTERNAL_TOPIC, ["__groups"]).code == 0
    cluster.settle()
    placed = cluster.elect().alive.table.topics["__groups"].partitions
    log_id = placed[partition_for(b"g", len(placed))].log_id
    host = cluster.followers(log_id)[0]
    directory = host.partition(log_id).log.directory
    if not damaged:
        cluster.kill(host)
    leader = cluster.elect(log_id)
    client = Client(cluster, leader)
    for first in range(0, 8_000, 1_000):
        rows = [["t", number, 7, 1 << 40] for number in range(first, first + 1_000)]
        assert client.ask(Api.GROUP_COMMIT, ["g", "", "", 0, 0, rows]).code == 0
    cluster.until(lambda: leader.partition(log_id).log.first_index > 1, "the log is cut")
    if damaged:
        cluster.kill(host)
        path = f"{directory}/{max(n for n in host.disk.list_dir(directory) if n.endswith('.log'))}"
        host.disk.flip_bit(path, host.disk.open(path).size() - 10)
    host.disk.capacity = host.disk.used() + 100 * KIB
    host.start()
    captures = []
    begin = leader.alive.snapshot_server.begin

    def count(partition: Partition, answer: Any) -> None:
        captures.append(partition.log_id)
        begin(partition, answer)

    monkeypatch.setattr(leader.alive.snapshot_server, "begin", count)
    cluster.until(lambda: bool(captures), "a snapshot is asked for")
    cluster.tick(400)
    assert captures == [log_id]
    assert any(
        "has no room for the state of __groups" in problem["why"] for problem in host.alive.damaged
    )
    host.disk.capacity = None
    cluster.until(lambda: holds_all(host, cluster, log_id), "it is brought up", 2_000)


def write_on(
    cluster: Cluster, client: Client, log_id: int, rng: random.Random, numbers: dict[int, bytes]
) -> None:
    """Produces for a while and notes each value under the number of its request."""
    for _ in range(400):
        value = rng.randbytes(800)
        numbers[client.produce(log_id, batch(value))] = value
        if rng.random() < 0.3:
            cluster.tick()


@pytest.mark.parametrize("seed", range(8))
def test_nothing_acknowledged_is_lost_when_a_sync_fails(seed: int) -> None:
    rng = random.Random(seed)
    cluster = Cluster(3 if seed % 2 else 1)
    log_id = cluster.topic(replicas=cluster.nodes).partitions[0].log_id
    acknowledged: list[bytes] = []
    for _ in range(4):
        host = cluster.elect(log_id)
        client = Client(cluster, host)
        numbers: dict[int, bytes] = {}
        host.disk.fail_next("sync", rng.choice(["journal", ".log", ""]))
        with pytest.raises(StorageFailed):
            write_on(cluster, client, log_id, rng, numbers)
        for number, value in numbers.items():
            if client.reply(number) is not None and isinstance(client.outcome(number), tuple):
                acknowledged.append(value)
        cluster.power_off(host, rng)
        host.start()
        cluster.until(lambda: cluster.leader(log_id) is not None, "a leader", 1_000)
    found = Client(cluster, cluster.elect(log_id)).read(log_id)
    kept = iter(found)
    assert all(value in kept for value in acknowledged), (
        "all acknowledged records are there, in order"
    )


@pytest.mark.parametrize("is_controller", [True, False])
def test_new_replicas_avoid_a_full_node(is_controller: bool) -> None:
    cluster = Cluster(limits=LIMITS)
    cluster.registered()
    full = cluster.elect() if is_controller else cluster.followers(0)[0]
    fill_up(cluster, full, 20 * KIB)
    cluster.tick(40)
    cluster.topic("new", partitions=3, replicas=1)
    assert Client(cluster, cluster.elect()).ask(Api.ALTER_TOPIC, ["new", 6, {}, 2]).code == 0
    placed = cluster.elect().alive.table.topics["new"].partitions
    nodes = [member.node for partition in placed for member in partition.replicas]
    assert len(nodes) == 12
    assert full.key.node not in nodes
