"""A deleted topic does not disturb its shard: not in a helper thread, nor after a restart."""

from __future__ import annotations

from aegis_cluster.errors import NotLeader
from aegis_cluster.ids import LogId
from aegis_cluster.storage.files.snapshot import snapshot_path
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import Client, Cluster, Host, batch
from tests.broker.test_repair import filled


def read_once(host: Host) -> None:
    """Runs the helper thread's oldest job, if any, and hands the result to the loop."""
    assert host.transport is not None
    if host.transport.reads:
        job, done = host.transport.reads.popleft()
        done(job())


def test_a_queued_snapshot_of_a_deleted_topic_does_not_stop_the_shard() -> None:
    cluster = Cluster(1)
    topic = cluster.topic(partitions=2, replicas=1)
    host = cluster.host(1)
    client = Client(cluster, host)
    for partition in topic.partitions:
        client.stored(partition.log_id, batch(b"x"))
    cluster.tick()
    for partition in topic.partitions:
        host.alive.manager.want_snapshot(host.partition(partition.log_id))
    assert client.ask(Api.DELETE_TOPIC, ["t"]).code == 0
    cluster.tick(20)
    assert (
        client.stored(cluster.topic("another", replicas=1).partitions[0].log_id, batch(b"x")) == 0
    )


def test_a_topic_can_be_deleted_while_the_name_of_its_snapshot_is_synced() -> None:
    cluster = Cluster(1)
    log_id, _ = filled(cluster, replicas=1)
    host = cluster.host(1)
    client, log = Client(cluster, host), host.partition(log_id).log
    host.alive.manager.want_snapshot(host.partition(log_id))
    while not host.disk.exists(snapshot_path(log.directory)):
        host.alive.turn(cluster.now_ms)
        read_once(host)
    client.produce(log_id, batch(b"more"))
    host.alive.turn(cluster.now_ms)
    host.alive.manager.remove(LogId(log_id))
    assert host.transport is not None
    assert host.transport.reads, "the name is being synced"
    read_once(host)
    cluster.tick()
    assert not host.disk.exists(log.directory)
    assert (
        client.stored(cluster.topic("another", replicas=1).partitions[0].log_id, batch(b"x")) == 0
    )


def test_a_read_from_disk_is_sent_elsewhere_when_its_replica_is_removed() -> None:
    """An offset out of range would end the reader, even if the replica has only moved."""
    cluster = Cluster(1)
    log_id, _ = filled(cluster, replicas=1)
    host = cluster.host(1)
    cluster.kill(host)  # so that nothing is read from memory
    host.start()
    cluster.elect(log_id)
    client = Client(cluster, host)
    number = client.send(Api.FETCH, [0, [[log_id, 0, 1 << 20]]])
    host.alive.turn(cluster.now_ms)
    host.alive.manager.remove(LogId(log_id))
    read_once(host)
    reply = client.reply(number)
    assert reply is not None
    ((code, *details),) = reply.fields[0]
    assert isinstance(error_from_reply(code, details), NotLeader)


def test_a_removed_replica_is_not_opened_again_from_the_older_metadata_on_disk() -> None:
    """Two such empty replicas would elect a leader for a third one that still has its records."""
    cluster = Cluster(3)
    log_id = cluster.topic().partitions[0].log_id
    cluster.tick(400)  # a checkpoint records that the topic's creation is committed
    controller = cluster.elect()
    host = cluster.followers()[0]
    assert Client(cluster, controller).ask(Api.DELETE_TOPIC, ["t"]).code == 0
    cluster.until(lambda: log_id not in host.alive.env.partitions, "the removal")
    cluster.kill(host)
    cluster.isolate(host.key.node)
    host.start()
    cluster.tick(20)
    assert "t" in host.alive.env.metadata.topics, "its disk does not know of the deletion"
    assert log_id not in host.alive.env.partitions
    cluster.heal()
    cluster.until(lambda: "t" not in host.alive.env.metadata.topics, "the deletion")
    assert log_id not in host.alive.env.partitions
