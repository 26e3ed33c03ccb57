"""A damaged replica neither votes nor acknowledges until its leader has rebuilt it."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
from aegis_cluster.broker.replica.snapshots import body_from_values
from aegis_cluster.errors import CorruptLog, OutcomeUnknown, Refused
from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import DIRECTORY, Client, Cluster, Host, batch
from tests.storage.support import run_checkpoint

if TYPE_CHECKING:
    from collections.abc import Callable

VALUES = [b"%06d" % number + bytes(1_000) for number in range(150)]


def filled(cluster: Cluster, *, replicas: int = 3) -> tuple[int, list[bytes]]:
    """Creates a topic with several segments on each replica, all of them in checkpoints."""
    log_id = cluster.topic(replicas=replicas).partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    for number, value in enumerate(VALUES):
        assert client.stored(log_id, batch(value)) == number
    cluster.tick(30)
    return log_id, list(VALUES)


def segments(host: Host, log_id: int) -> list[str]:
    directory = f"{DIRECTORY}/partitions/t-0-g{log_id}"
    return [f"{directory}/{n}" for n in host.disk.list_dir(directory) if n.endswith(".log")]


def is_whole(host: Host, log_id: int) -> bool:
    partition = host.partition(log_id)
    return (
        not partition.replica.damaged
        and partition.integrity.damage is None
        and not host.alive.damaged
    )


def holds_all(host: Host, cluster: Cluster, log_id: int) -> bool:
    leader = cluster.elect(log_id).partition(log_id)
    mine = host.partition(log_id)
    return (
        is_whole(host, log_id)
        and mine.log.last_chain == leader.log.last_chain
        and mine.applied == leader.applied
        and mine.high_watermark == leader.high_watermark
        and list(mine.state.slices()) == list(leader.state.slices())
    )


def lead_with(cluster: Cluster, host: Host, log_id: int) -> None:
    """Transfers the leadership to this replica."""

    def leads() -> bool:
        leader = cluster.elect(log_id)
        if leader is not host:
            with suppress(Refused):
                leader.partition(log_id).replica.transfer_leadership(host.alive.context.me)
            leader.alive.manager.due(leader.partition(log_id))
        return leader is host

    cluster.until(leads, "leadership moves", 2_000)


@pytest.mark.parametrize("place", ["first", "middle", "last"])
def test_a_flipped_byte_is_found_at_startup_and_repaired(place: str) -> None:
    cluster = Cluster()
    log_id, values = filled(cluster)
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    paths = segments(host, log_id)
    assert len(paths) >= 3
    path = {"first": paths[0], "middle": paths[1], "last": paths[-1]}[place]
    size = host.disk.open(path).size()
    host.disk.flip_bit(path, size - 10 if place != "middle" else size // 2)
    if place != "last":  # sealed segments are trusted by their index: damage shows when it is read
        host.disk.remove(path.removesuffix(".log") + ".index")
    host.start()
    assert host.partition(log_id).replica.damaged
    assert "byte" in host.alive.damaged[0]["why"]
    cluster.until(lambda: holds_all(host, cluster, log_id), "it is rebuilt")
    lead_with(cluster, host, log_id)
    assert Client(cluster, host).read(log_id) == values


def test_a_damaged_replica_reaches_a_shard_that_it_has_no_link_to() -> None:
    """A link to any shard but the first opens with the first message to it, and a damaged replica
    sends no Raft messages."""
    cluster = Cluster(shards=2)
    log_id, values = filled(cluster)
    host = cluster.followers(log_id)[0]
    assert host.key.shard == 1
    cluster.kill(host)
    path = segments(host, log_id)[-1]
    host.disk.flip_bit(path, host.disk.open(path).size() - 10)
    host.start()
    assert host.partition(log_id).replica.damaged
    cluster.until(lambda: holds_all(host, cluster, log_id), "it is rebuilt")
    lead_with(cluster, host, log_id)
    assert Client(cluster, host).read(log_id) == values
    assert Client(cluster, host).ask(Api.STATUS).fields[0]["corruptions"] == 1
    other = cluster.followers(log_id)[0]
    assert Client(cluster, other).ask(Api.STATUS).fields[0]["corruptions"] == 0


def test_a_restart_during_a_repair_leaves_the_replica_damaged_or_whole() -> None:
    cluster = Cluster()
    log_id, values = filled(cluster)
    host = cluster.followers(log_id)[0]
    for seed in range(6):
        cluster.kill(host)
        path = segments(host, log_id)[-1]
        host.disk.flip_bit(path, host.disk.open(path).size() - 10)
        host.start()
        target = seed * 25

        def copied(target: int = target) -> bool:
            return host.partition(log_id).log.last_index >= target and (
                host.partition(log_id).log.damage is None
            )

        for _ in range(500):
            if copied():
                break
            cluster.now_ms += 50
            cluster.settle(1)
        cluster.power_off(host, random.Random(seed))
        host.start()
        mine = host.partition(log_id)
        whole = cluster.elect(log_id).partition(log_id).log.last_chain
        assert mine.replica.damaged or mine.log.last_chain == whole
        cluster.until(lambda: holds_all(host, cluster, log_id), "it is rebuilt")
    lead_with(cluster, host, log_id)
    assert Client(cluster, host).read(log_id) == values


def test_a_leader_that_reads_damage_steps_down_and_is_rebuilt() -> None:
    cluster = Cluster()
    log_id, values = filled(cluster)
    old = cluster.elect(log_id)
    cluster.kill(old)  # so that nothing is read from memory
    old.start()
    lead_with(cluster, old, log_id)
    path = segments(old, log_id)[0]
    old.disk.flip_bit(path, 2_000)
    client = Client(cluster, old)
    reply = client.ask(Api.FETCH, [0, [[log_id, 0, 1 << 20]]])
    assert reply.fields[0][0][0] == 150, "the reader must ask another replica"
    cluster.until(lambda: cluster.leader(log_id) not in (None, old), "another leads", 2_000)
    cluster.until(lambda: holds_all(old, cluster, log_id), "the old leader is rebuilt")
    lead_with(cluster, old, log_id)
    assert Client(cluster, old).read(log_id) == values


def test_a_leader_that_cannot_read_entries_that_its_followers_lack_steps_down() -> None:
    """It has the longest log, so it wins every election, but no follower can catch up with it."""
    cluster = Cluster()
    log_id, values = filled(cluster)
    old = cluster.elect(log_id)
    followers = cluster.followers(log_id)
    for host in followers:
        cluster.kill(host)
    client = Client(cluster, old)
    for number in range(60):  # durable only here, so never acknowledged
        client.produce(log_id, batch(b"lost %d" % number + bytes(1_000)))
    cluster.tick(4)
    cluster.settle()
    last = old.partition(log_id).log.last_index
    assert last > len(VALUES) + 50
    assert old.store is not None
    run_checkpoint(old.store)
    path = segments(old, log_id)[-1]
    cluster.kill(old)  # so that nothing is read from memory
    place = {segment: old.disk.open(segment).size() for segment in segments(old, log_id)}
    assert place[path] > 10_000
    old.disk.flip_bit(path, 3_000)
    for host in (old, *followers):
        host.start()

    def all_are_one() -> bool:
        return old.partition(log_id).log.last_index < last and all(
            holds_all(host, cluster, log_id) for host in (old, *followers)
        )

    cluster.until(all_are_one, "what can be read is everywhere", 2_000)
    lead_with(cluster, old, log_id)
    assert Client(cluster, old).read(log_id)[: len(values)] == values


def test_a_follower_that_cannot_read_where_to_cut_its_log_is_rebuilt() -> None:
    """It must not acknowledge the entries that were to follow the cut."""
    cluster = Cluster()
    log_id, values = filled(cluster)
    old = cluster.elect(log_id)
    followers = cluster.followers(log_id)
    for host in followers:
        cluster.kill(host)
    client = Client(cluster, old)
    for number in range(3):  # durable only here, so never acknowledged
        client.produce(log_id, batch(b"lost %d" % number + bytes(1_000)))
    cluster.tick(4)
    cluster.settle()
    cluster.kill(old)
    for host in followers:
        host.start()
    values.append(b"kept")
    assert Client(cluster, cluster.elect(log_id)).stored(log_id, batch(b"kept")) == len(values) - 1

    def unreadable(_log_id: int, from_index: LogIndex) -> None:
        raise CorruptLog(f"damaged before index {from_index}")

    old.start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(old.store, "truncate", unreadable)
        cluster.until(lambda: old.partition(log_id).replica.damaged, "the damage is met")
    cluster.until(lambda: holds_all(old, cluster, log_id), "it is rebuilt")
    lead_with(cluster, old, log_id)
    assert Client(cluster, old).read(log_id) == values


def test_a_write_during_the_end_of_a_damaged_leader_does_not_stop_the_shard() -> None:
    """The frame of the write would be built after this replica has stopped leading."""
    cluster = Cluster(1)
    log_id, _ = filled(cluster, replicas=1)
    host = cluster.elect(log_id)
    partition = host.partition(log_id)
    partition.integrity.record_corruption(CorruptLog("a bad place was read"))
    client = Client(cluster, host)
    number = client.produce(log_id, batch(b"late"))
    host.alive.env.now_ms += 5_000
    host.alive.repairs.tick()
    cluster.settle()
    assert partition.replica.damaged
    assert isinstance(client.outcome(number), OutcomeUnknown)


def test_a_snapshot_offered_before_the_damage_does_not_end_the_repair() -> None:
    """Both snapshots are first written to the same file. The offered one says that the replica is
    whole, and a restart would believe it."""
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    leader, host = cluster.elect(log_id), cluster.followers(log_id)[0]
    cluster.kill(host)
    client = Client(cluster, leader)
    for value in VALUES:
        client.stored(log_id, batch(value))
    cluster.tick(30)
    drop(cluster, leader, log_id)
    came: list[Callable[[], None]] = []
    start: Any = SnapshotCopies.start

    def start_slowly(self: Any, key: Any, log_id: Any, loader: Any, done: Any, **more: Any) -> None:
        start(self, key, log_id, loader, lambda copied: came.append(lambda: done(copied)), **more)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SnapshotCopies, "start", start_slowly)
        host.start()
        cluster.until(lambda: len(came) == 1, "the leader's offer is on its way")
        host.partition(log_id).integrity.record_corruption(CorruptLog("rot"))
        cluster.until(lambda: len(came) == 2, "so is what the repair begins with")
    for arrive in reversed(came):
        arrive()
    assert host.transport is not None
    assert host.store is not None
    written = [(done, job()) for job, done in host.transport.reads]  # the thread runs ahead
    host.transport.reads.clear()
    for done, result in written:
        done(result)
    found = host.store.snapshots.load(LogId(log_id))
    assert found is not None
    assert body_from_values(found.body).rebuilding
    cluster.until(lambda: holds_all(host, cluster, log_id), "it is rebuilt")


def test_a_damaged_only_replica_stops_and_reports_it() -> None:
    cluster = Cluster(1)
    log_id, _ = filled(cluster, replicas=1)
    host = cluster.host(1)
    cluster.kill(host)
    path = segments(host, log_id)[-1]
    host.disk.flip_bit(path, host.disk.open(path).size() - 10)
    host.start()
    cluster.tick(40)
    (said,) = host.alive.damaged
    assert "only replica" in said["why"]
    client = Client(cluster, host)
    outcome = client.outcome(client.produce(log_id, batch(b"more")))
    assert isinstance(outcome, CorruptLog)
    assert "only replica" in str(outcome)


def test_damaged_metadata_is_rebuilt_like_any_other_partition() -> None:
    cluster = Cluster()
    log_id, values = filled(cluster)
    host = cluster.followers(0)[0]
    cluster.kill(host)
    path = f"{DIRECTORY}/partitions/__cluster-0-g0/{1:020}.log"
    host.disk.flip_bit(path, host.disk.open(path).size() - 10)
    host.start()
    assert host.partition(0).replica.damaged
    cluster.until(lambda: is_whole(host, 0) and is_whole(host, log_id), "it is rebuilt")
    cluster.tick(10)
    assert host.alive.metadata.reader is None
    assert "t" in host.alive.table.topics
    lead_with(cluster, host, 0)
    assert cluster.topic("another").partitions[0].log_id > log_id
    lead_with(cluster, host, log_id)
    assert Client(cluster, host).read(log_id) == values


def drop(cluster: Cluster, host: Host, log_id: int) -> None:
    """Deletes old entries by hand, as retention does."""
    partition = host.partition(log_id)
    saved = partition.snapshot.index
    host.alive.manager.want_snapshot(partition)
    cluster.until(lambda: partition.snapshot.index > saved, "the snapshot is durable")
    assert host.store is not None
    first = host.store.drop_before(partition.log_id, LogIndex(120))
    partition.replica.compact(LogIndex(first - 1))
    assert first > 1


@pytest.mark.parametrize("restart", [False, True])
def test_a_follower_behind_the_start_of_the_log_gets_a_snapshot(restart: bool) -> None:
    cluster = Cluster()
    log_id = cluster.topic().partitions[0].log_id
    leader = cluster.elect(log_id)
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    client = Client(cluster, leader)
    for value in VALUES:
        client.stored(log_id, batch(value, producer=(7, 0, VALUES.index(value))))
    cluster.tick(30)
    drop(cluster, leader, log_id)
    if restart:  # what was dropped must also be known after a restart
        assert leader.store is not None
        run_checkpoint(leader.store)
        cluster.kill(leader)
        leader.start()
        lead_with(cluster, leader, log_id)
    host.start()
    cluster.until(lambda: holds_all(host, cluster, log_id), "it has caught up")
    assert host.partition(log_id).log.first_index == leader.partition(log_id).log.first_index
    cluster.kill(host)
    host.start()
    cluster.until(lambda: holds_all(host, cluster, log_id), "so it is after a restart")
    lead_with(cluster, host, log_id)
    again = Client(cluster, host)
    assert again.stored(log_id, batch(VALUES[-1], producer=(7, 0, len(VALUES) - 1))) == 149


@pytest.mark.parametrize("missing", [False, True])
def test_an_unreadable_manifest_is_damage_like_any_other(missing: bool) -> None:
    cluster = Cluster()
    log_id, _ = filled(cluster)
    host = cluster.followers(log_id)[0]
    cluster.kill(host)
    path = f"{DIRECTORY}/manifest/{log_id:020}"
    if missing:
        host.disk.remove(path)
    else:
        host.disk.flip_bit(path, 40)
    host.start()
    assert host.partition(log_id).replica.damaged
    cluster.until(lambda: holds_all(host, cluster, log_id), "it is rebuilt")
    cluster.kill(host)
    host.start()
    assert not host.partition(log_id).replica.damaged
    cluster.until(lambda: holds_all(host, cluster, log_id), "and stays whole")
