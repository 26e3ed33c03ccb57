"""Shards elect leaders, acknowledge only what a majority holds, hand over and recover."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import NotLeader, OutcomeUnknown
from aegis_cluster.storage.shard.rounds import GroupCommitter
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host, batch

if TYPE_CHECKING:
    from aegis_cluster.storage.journal.tickets import GroupCommit


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_one_node_leads_and_all_others_know_it(cluster: Cluster) -> None:
    leader = cluster.elect()
    cluster.tick(4)
    for host in cluster.alive:
        known = host.partition(0).replica.leader
        assert known is not None
        assert known.node == leader.key.node


def test_a_batch_is_stored_and_read_from_the_leader(cluster: Cluster) -> None:
    (placed,) = cluster.topic().partitions
    client = Client(cluster, cluster.elect(placed.log_id))
    assert client.stored(placed.log_id, batch(b"a", b"b")) == 0
    assert client.stored(placed.log_id, batch(b"c")) == 2
    assert client.read(placed.log_id) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("synced", ["none", "leader", "one follower"])
def test_no_acknowledgement_before_a_majority_has_synced(cluster: Cluster, synced: str) -> None:
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    followers = cluster.followers(placed.log_id)
    client = Client(cluster, leader)
    cluster.settle()
    for host in cluster.alive:
        host.hold_syncs = True
    number = client.produce(placed.log_id, batch(b"a"))
    cluster.settle()
    chosen = {"none": [], "leader": [leader], "one follower": followers[:1]}[synced]
    for host in chosen:
        assert host.under_way is not None
        host.hold_syncs = False
    cluster.tick(3)
    assert client.reply(number) is None
    assert leader.partition(placed.log_id).high_watermark == 0
    second = leader if leader not in chosen else followers[0]
    second.hold_syncs = False
    cluster.tick(3)
    if synced == "none":
        assert client.reply(number) is None
        followers[0].hold_syncs = False
        cluster.tick(3)
    assert client.outcome(number) is not None


def test_two_followers_are_a_majority_without_their_leader(cluster: Cluster) -> None:
    """A leader sends entries while it writes them, so they may commit before its own sync."""
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    client = Client(cluster, leader)
    cluster.settle()
    leader.hold_syncs = True
    number = client.produce(placed.log_id, batch(b"a"))
    cluster.tick(3)
    assert leader.under_way is not None
    assert isinstance(client.outcome(number), tuple)


def test_an_isolated_leader_acknowledges_nothing(cluster: Cluster) -> None:
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    client = Client(cluster, leader)
    cluster.isolate(leader.key.node)
    number = client.produce(placed.log_id, batch(b"a"))
    cluster.tick(3)
    assert client.reply(number) is None
    cluster.heal()
    cluster.until(lambda: client.reply(number) is not None, "an answer once it is healed")


def _depose(cluster: Cluster, old: Host, log_id: int) -> None:
    """Waits until the others have elected a leader and the old one has stepped down."""
    cluster.until(lambda: cluster.leader(log_id) not in (None, old), "another leader")
    cluster.heal()
    cluster.until(lambda: not old.partition(log_id).leads, "the old leader steps down")


def test_the_outcome_of_a_write_to_a_deposed_leader_is_unknown(cluster: Cluster) -> None:
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    client = Client(cluster, leader)
    cluster.isolate(leader.key.node)
    number = client.produce(placed.log_id, batch(b"a", producer=(7, 0, 0)))
    repeat = client.produce(placed.log_id, batch(b"a", producer=(7, 0, 0)))
    _depose(cluster, leader, placed.log_id)
    assert isinstance(client.outcome(number), OutcomeUnknown)
    assert isinstance(client.outcome(repeat), NotLeader), "a repeat has appended nothing itself"
    assert Client(cluster, cluster.elect(placed.log_id)).read(placed.log_id) == []


def test_a_repeated_batch_gets_the_same_offset_from_the_next_leader(cluster: Cluster) -> None:
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    client = Client(cluster, leader)
    client.stored(placed.log_id, batch(b"before"))
    data = batch(b"a", b"b", producer=(7, 0, 0))
    first = client.stored(placed.log_id, data)
    assert client.stored(placed.log_id, data) == first == 1
    cluster.kill(leader)
    cluster.until(lambda: cluster.leader(placed.log_id) is not None, "another leader")
    other = Client(cluster, cluster.elect(placed.log_id))
    assert other.stored(placed.log_id, data) == first
    assert other.stored(placed.log_id, batch(b"c", producer=(7, 0, 2))) == 3
    assert other.read(placed.log_id) == [b"before", b"a", b"b", b"c"]


def test_a_follower_names_the_leader(cluster: Cluster) -> None:
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    for host in cluster.followers(placed.log_id):
        client = Client(cluster, host)
        number = client.produce(placed.log_id, batch(b"a"))
        refusal = client.outcome(number)
        assert isinstance(refusal, NotLeader)
        assert refusal.details["leader"] == leader.key.node


def test_stepping_down_hands_over_every_leadership(cluster: Cluster) -> None:
    info = cluster.topic(partitions=6)
    host = cluster.elect()
    assert any(host.partition(placed.log_id).leads for placed in info.partitions)
    reply = Client(cluster, host).ask(Api.STEP_DOWN)
    assert reply.fields == [0]
    for log_id in (0, *(placed.log_id for placed in info.partitions)):
        assert cluster.elect(log_id) is not host


def test_an_isolated_node_that_steps_down_reports_what_it_still_leads(cluster: Cluster) -> None:
    cluster.topic(partitions=3)
    host = cluster.elect()
    led = sum(partition.leads for partition in host.alive.manager.partitions.values())
    client = Client(cluster, host)
    cluster.isolate(host.key.node)
    assert client.ask(Api.STEP_DOWN, ms_left=200).fields == [led]


def test_a_preferred_leader_leads(cluster: Cluster) -> None:
    info = cluster.topic(partitions=3)
    for placed in info.partitions:
        assert cluster.elect(placed.log_id).key.node == placed.replicas[0].node


def test_everything_is_recovered_after_all_nodes_are_killed(cluster: Cluster) -> None:
    (placed,) = cluster.topic().partitions
    client = Client(cluster, cluster.elect(placed.log_id))
    for number in range(5):
        client.stored(placed.log_id, batch(str(number).encode(), producer=(7, 0, number)))
    for host in cluster.alive:
        cluster.kill(host)
    for host in cluster.hosts.values():
        host.start()
    again = Client(cluster, cluster.elect(placed.log_id))
    assert again.read(placed.log_id) == [b"0", b"1", b"2", b"3", b"4"]
    assert again.stored(placed.log_id, batch(b"4", producer=(7, 0, 4))) == 4


@pytest.mark.parametrize("seed", range(12))
def test_acknowledged_records_survive_a_power_loss_at_any_moment(seed: int) -> None:
    """All machines lose power at a random step of a random run, three times."""
    rng = random.Random(seed)
    cluster = Cluster(seed=seed)
    (placed,) = cluster.topic().partitions
    log_id = placed.log_id
    acknowledged: list[bytes] = []
    sent = 0
    for _ in range(3):
        client = Client(cluster, cluster.elect(log_id))
        open_requests: dict[int, bytes] = {}
        for _ in range(rng.randrange(1, 8)):
            value = b"%d" % sent
            sent += 1
            open_requests[client.produce(log_id, batch(value))] = value
            for host in cluster.alive:
                host.hold_syncs = rng.random() < 0.4
            cluster.settle(turns=rng.randrange(0, 6))
        acknowledged += [
            value
            for number, value in open_requests.items()
            if isinstance(client.outcome(number), tuple)
        ]
        for host in cluster.alive:
            cluster.power_off(host, rng)
        for host in cluster.hosts.values():
            host.hold_syncs = False
            host.start()
            assert not host.alive.damaged
        found = Client(cluster, cluster.elect(log_id)).read(log_id)
        assert [value for value in found if value in acknowledged] == acknowledged
        assert len(found) == len(set(found))


def test_a_crash_during_any_disk_operation_loses_nothing() -> None:
    """One machine dies during each of many different disk operations."""
    rng = random.Random(5)
    for after in range(0, 60, 7):
        cluster = Cluster(seed=after)
        (placed,) = cluster.topic().partitions
        leader = cluster.elect(placed.log_id)
        client = Client(cluster, leader)
        _crash_at(cluster, client, placed.log_id, after, rng)
        found = Client(cluster, cluster.elect(placed.log_id)).read(placed.log_id)
        assert found[:1] == [b"first"]
        leader.start()
        cluster.tick(30)
        assert leader.partition(placed.log_id).high_watermark == len(found)


def _crash_at(
    cluster: Cluster, client: Client, log_id: int, after: int, rng: random.Random
) -> None:
    """Store one batch, then write until the leader's disk stops at operation `after`."""
    assert client.stored(log_id, batch(b"first")) == 0
    disk = client.host.disk
    end = disk.operations + after

    class _PowerLost(BaseException):
        pass

    def stop(_operation: str, _path: str) -> None:
        if disk.operations >= end:
            raise _PowerLost

    disk.before = stop
    try:
        for number in range(200):
            client.produce(log_id, batch(b"%d" % number))
            cluster.tick()
    except _PowerLost:
        cluster.power_off(client.host, rng)
        return
    raise AssertionError("the disk was not used so often")


def test_a_disk_that_lies_about_its_syncs_is_found_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The power loss test must fail if syncs do nothing."""

    def lie(_rounds: GroupCommitter, ticket: GroupCommit) -> None:
        ticket.started = ticket.synced = True

    monkeypatch.setattr(GroupCommitter, "sync", lie)

    def run_all() -> None:
        for seed in range(12):
            test_acknowledged_records_survive_a_power_loss_at_any_moment(seed)

    with pytest.raises(AssertionError):
        run_all()
