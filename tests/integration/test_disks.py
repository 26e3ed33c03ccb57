"""Real nodes with damaged, emptied, foreign and full data directories.

No acknowledged record is lost, damage is repaired from the other nodes where possible, and every
other problem is reported.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shutil
import subprocess
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.client.admin.status import shard_status
from aegis_cluster.engine import TopicConfig
from aegis_cluster.ids import ShardId
from aegis_cluster.node.directory.identity import read_identity
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.inspect.shard import read_shards
from tests.cluster_directory import ENVIRONMENT
from tests.integration.cluster import RunningCluster, cluster, read_all, run
from tests.needs import needs_gcc, needs_root
from tests.small_disk import small_disk
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]

NAMES = ("node-1", "node-2", "node-3")
COUNT = 2_000
MIB = 1024 * 1024


@pytest.fixture(scope="module")
def nodes(module_path: Path) -> Iterator[RunningCluster]:
    with cluster(module_path) as running:
        yield running


@pytest.fixture
def whole(nodes: RunningCluster) -> RunningCluster:
    nodes.up()
    return nodes


def data_of(nodes: RunningCluster, name: str) -> Path:
    (node,) = (node for node in nodes.nodes() if node.name == name)
    return node.config.data


def node_log(nodes: RunningCluster, name: str) -> str:
    path = data_of(nodes, name) / "node.log"
    return path.read_text() if path.exists() else ""


def segments(nodes: RunningCluster, name: str, topic: str, suffix: str = "log") -> list[Path]:
    (directory,) = (data_of(nodes, name) / "partitions").glob(f"{topic}-0-g*")
    return sorted(directory.glob(f"*.{suffix}"))


def log_bytes(nodes: RunningCluster, name: str, topic: str) -> bytes:
    return b"".join(path.read_bytes() for path in segments(nodes, name, topic))


def publish(nodes: RunningCluster, topic: str, count: int = COUNT, size: int = 100) -> list[str]:
    payloads = [f"{number:08}".ljust(size, ".") for number in range(count)]

    async def test() -> None:
        async with nodes.engine() as engine:
            if topic not in await engine.list_topics():
                await engine.create_topic(topic, TopicConfig(replication_factor=3))
            await engine.publish_many(topic, payloads)

    run(test())
    return payloads


def read(nodes: RunningCluster, topic: str) -> list[Any]:
    found: list[Any] = []

    async def test() -> None:
        async with nodes.engine() as engine:
            found.extend(message.payload for message in await read_all(engine, topic))

    run(test())
    return found


def complaints(nodes: RunningCluster, name: str) -> list[str]:
    """Return the problems in the node's status, or one entry if the node does not answer."""
    (node,) = (node for node in nodes.status()["nodes"] if node["name"] == name)
    if not node["alive"]:
        return ["it does not answer"]
    return [damage["why"] for shard in node["shards"] for damage in shard["damaged"]]


def wait_whole(nodes: RunningCluster, name: str, topic: str, seconds: float = 60) -> None:
    wait_until(lambda: complaints(nodes, name) == [], f"{name} is whole", seconds)
    wait_until(lambda: nodes.in_sync(topic), f"all replicas of {topic} are in sync", seconds)
    others = [other for other in NAMES if other != name]
    wait_until(
        lambda: log_bytes(nodes, name, topic) == log_bytes(nodes, others[0], topic),
        "the files are the same",
        seconds,
    )


def memberships_settled(nodes: RunningCluster, name: str) -> bool:
    """Return whether every group with a leader counts three voters, one of them the present
    incarnation of this node.

    Until then a group counts a voter that will never return, and needs all the others.
    """
    identity = read_identity(RealDisk(), str(data_of(nodes, name)))
    assert identity is not None
    leading = []
    for node in nodes.nodes():
        endpoint = node.config.control_endpoint(ShardId(0))
        status = asyncio.run(shard_status(endpoint, 5.0))
        leading += [replica for replica in status["replicas"] if replica["role"] == "leader"]
    return all(
        identity.incarnation in replica["incarnations"]
        and len(replica["incarnations"]) == len(NAMES)
        for replica in leading
    )


def settle_and_kill(nodes: RunningCluster, name: str) -> None:
    """Kill a node after two restarts, so that its segments, not its journal, hold all records."""
    for _ in range(2):
        nodes.run("cluster", "kill", name)
        nodes.run("cluster", "restart", name)
    nodes.run("cluster", "kill", name)


def checkpointed_size(data: Path, segment: Path) -> int:
    """Return how much of a log's last segment the checkpoint covers.

    An election can append an entry at any time. Recovery copies such an entry from the journal, so
    a change to its bytes in the segment is no damage.
    """
    shards, _problems = read_shards(str(data))
    (state,) = (
        shard.files_of(entry).state
        for shard in shards
        for entry in shard.entries
        if entry.directory_name == segment.parent.name
    )
    return state.last.size


def flip(path: Path, position: int) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes([byte ^ 1]))


@pytest.mark.parametrize("where", ["middle", "end", "index", "truncated"])
def test_a_damaged_segment_is_repaired_from_the_other_nodes(
    whole: RunningCluster, where: str
) -> None:
    topic = f"flip-{where}"
    payloads = publish(whole, topic, size=1_000 if where == "middle" else 100)
    leader = asyncio.run(whole.leader_of(topic))
    name = next(other for other in NAMES if other != leader)
    settle_and_kill(whole, name)
    (path,) = segments(whole, name, topic)
    size = checkpointed_size(data_of(whole, name), path)
    if where == "truncated":
        os.truncate(path, size // 2)
    elif where == "index":
        (path,) = segments(whole, name, topic, "index")
        flip(path, path.stat().st_size // 2)
    else:
        flip(path, size // 2 if where == "middle" else size - 20)
    whole.run("cluster", "restart", name)
    if where != "index":  # an index that does not fit is rebuilt without a message
        damaged = re.compile(rf"{topic}/0 (on this node )?is damaged")
        wait_until(lambda: bool(damaged.search(node_log(whole, name))), "it says so", 30)
    wait_whole(whole, name, topic)
    assert read(whole, topic) == payloads
    if where != "index":
        assert f"{topic}/0 is whole again" in node_log(whole, name)


@pytest.mark.release
def test_damage_under_a_running_leader_is_found_and_repaired(whole: RunningCluster) -> None:
    """A reader or the scrub finds the damage; no process ends, and readers get all records."""
    topic = "rot"
    payloads = publish(whole, topic, size=1_000)
    for name in NAMES:  # afterwards no records are in memory
        whole.run("cluster", "kill", name)
    whole.up()
    wait_until(lambda: whole.in_sync(topic), "all replicas are in sync", 60)
    leader = asyncio.run(whole.leader_of(topic))
    (path,) = segments(whole, leader, topic)
    flip(path, 9_000)
    assert read(whole, topic) == payloads
    wait_until(lambda: f"{topic}/0 is whole again" in node_log(whole, leader), "it is mended", 90)
    wait_whole(whole, leader, topic)
    assert read(whole, topic) == payloads
    assert not any("ended with code" in node_log(whole, name) for name in NAMES)


@pytest.mark.release
def test_an_emptied_node_joins_as_a_new_member(whole: RunningCluster) -> None:
    payloads = publish(whole, "wiped")
    whole.run("cluster", "kill", "node-3")
    shutil.rmtree(data_of(whole, "node-3"))
    whole.up()
    wait_until(lambda: whole.in_sync("wiped"), "the new member has caught up", 60)
    wait_whole(whole, "node-3", "wiped")
    wait_until(lambda: segments(whole, "node-3", "wiped") != [], "it holds a replica", 30)
    wait_until(lambda: memberships_settled(whole, "node-3"), "it has taken all places", 30)
    whole.run("cluster", "kill", "node-1")
    assert read(whole, "wiped") == payloads
    more = publish(whole, "wiped")
    whole.up()
    whole.run("cluster", "kill", "node-2")
    assert read(whole, "wiped") == payloads + more
    whole.up()


@pytest.mark.release
def test_a_data_directory_of_another_cluster_is_refused(
    whole: RunningCluster, tmp_path: Path
) -> None:
    payloads = publish(whole, "stranger")
    whole.run("cluster", "kill", "node-2")
    data = data_of(whole, "node-2")
    data.rename(tmp_path / "kept")
    config = whole.path / "nodes" / "node-2.toml"
    whole.run("node", "format", "--config", str(config), "--join", "a" * 32)
    said = whole.up(code=2)
    assert "belong to different clusters" in said
    with whole.start("node", "run", "--config", str(config)) as process:
        try:
            words = "refuses us: This node belongs to cluster"
            wait_until(lambda: words in node_log(whole, "node-2"), "it is refused", 30)
        finally:
            process.terminate()
    shutil.rmtree(data)
    (tmp_path / "kept").rename(data)
    whole.up()
    wait_whole(whole, "node-2", "stranger")
    assert read(whole, "stranger") == payloads


def test_a_second_process_cannot_use_a_data_directory(whole: RunningCluster) -> None:
    config = whole.path / "nodes" / "node-1.toml"
    said = whole.run("node", "run", "--config", str(config), code=1)
    assert "in use" in said
    assert len(whole.alive()) == 3


@pytest.mark.release
def test_two_emptied_nodes_of_three_are_refused_and_no_record_is_lost(tmp_path: Path) -> None:
    with cluster(tmp_path) as nodes:
        payloads = publish(nodes, "kept", 500)
        kept = {}
        for name in ("node-2", "node-3"):
            nodes.run("cluster", "kill", name)
            kept[name] = tmp_path / f"kept-{name}"
            data_of(nodes, name).rename(kept[name])
        before = log_bytes(nodes, "node-1", "kept")
        with nodes.start("cluster", "up") as process:
            words = "2 of its 3 voters came back with empty data directories"
            wait_until(lambda: words in node_log(nodes, "node-1"), "it says so", 60)
            process.terminate()
        assert log_bytes(nodes, "node-1", "kept") == before
        for node_process in nodes.all_processes():
            node_process.kill()
        for name, path in kept.items():
            shutil.rmtree(data_of(nodes, name))
            path.rename(data_of(nodes, name))
        nodes.up()
        assert read(nodes, "kept") == payloads


def fill_up(directory: Path) -> Path:
    """Take every free byte of the file system, as another program may.

    The file is allocated in one step. A slower one would also take the space that the node frees
    from its reserve, and leave none for the node's start.
    """
    path = directory / "somebody-elses-file"
    with path.open("wb") as file:
        while True:
            left = os.statvfs(directory)
            try:
                os.posix_fallocate(file.fileno(), 0, left.f_bavail * left.f_frsize)
            except OSError as error:
                if error.errno != errno.ENOSPC:  # otherwise the node has written since `statvfs`
                    raise
            else:
                return path


@pytest.mark.release
@needs_root
def test_a_node_starts_on_a_disk_that_was_filled_while_it_was_stopped(tmp_path: Path) -> None:
    with small_disk(tmp_path / "data", 200 * MIB), cluster(tmp_path, nodes=1) as nodes:
        nodes.run("topic", "create", "kept")
        payloads = publish(nodes, "kept")
        nodes.run("cluster", "down")
        fill_up(tmp_path / "data")
        nodes.run("cluster", "up")
        assert sorted(read(nodes, "kept")) == sorted(payloads)


@pytest.mark.release
@needs_root
def test_a_node_with_a_full_disk_falls_behind_and_recovers_when_there_is_space(
    tmp_path: Path,
) -> None:
    small = tmp_path / "data" / "node-2"
    with small_disk(small, 110 * MIB), cluster(tmp_path) as nodes:
        payloads = publish(nodes, "kept")
        ballast = fill_up(small)
        wait_until(lambda: "is full" in node_log(nodes, "node-2"), "it says so", 30)
        assert any("is full" in why for why in complaints(nodes, "node-2"))
        more = publish(nodes, "kept", 4_000, 1_000)
        assert not nodes.in_sync("kept")
        assert asyncio.run(nodes.leader_of("kept")) != "node-2"
        nodes.run("cluster", "kill", "node-2")
        # The node must also start on a full disk; it still misses the records that had no room.
        # The command waits for its whole timeout, which only a slow machine needs to be long.
        assert any(
            "node-2 serves, but has not caught up"
            in nodes.run("cluster", "restart", "node-2", "--timeout", timeout, code=1)
            for timeout in ("6s", "20s", "60s")
        )
        ballast.unlink()
        wait_until(lambda: "has room again" in node_log(nodes, "node-2"), "it goes on", 30)
        wait_whole(nodes, "node-2", "kept")
        assert sorted(read(nodes, "kept")) == sorted(payloads + more)
        # Now the log itself fills the disk, and deleting a topic frees space.
        publish(nodes, "large", 60_000, 1_000)
        wait_until(lambda: complaints(nodes, "node-2") != [], "the disk is full", 30)
        nodes.run("topic", "delete", "large", "--yes")
        wait_until(lambda: complaints(nodes, "node-2") == [], "there is room again", 30)
        again = publish(nodes, "kept", 100)
        wait_whole(nodes, "node-2", "kept")
        assert sorted(read(nodes, "kept")) == sorted(payloads + more + again)
        nodes.down()


FAILING_SYNC = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>
int fdatasync(int file) {
    const char *order = getenv("FAIL_ONE_SYNC");
    if (order && unlink(order) == 0) { errno = EIO; return -1; }
    return ((int (*)(int)) dlsym(RTLD_NEXT, "fdatasync"))(file);
}
"""


@needs_gcc
def test_a_failed_sync_ends_the_shard_and_loses_no_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, library, order = (tmp_path / name for name in ("sync.c", "sync.so", "order"))
    source.write_text(FAILING_SYNC)
    build = ["gcc", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
    subprocess.run(build, check=True)
    monkeypatch.setitem(ENVIRONMENT, "LD_PRELOAD", str(library))
    monkeypatch.setitem(ENVIRONMENT, "FAIL_ONE_SYNC", str(order))
    with cluster(tmp_path / "cluster") as nodes:
        acknowledged = publish(nodes, "kept")
        for _ in range(4):  # each time the first process that syncs fails
            order.touch()
            acknowledged += publish(nodes, "kept", 200)
            wait_until(lambda: not order.exists(), "a sync has failed", 20)
        wait_until(lambda: len(nodes.alive()) == 3, "all shards run again", 60)
        wait_until(lambda: nodes.in_sync("kept"), "and hold everything", 60)
        said = "".join(node_log(nodes, name) for name in NAMES)
        assert said.count("stops using its files") >= 4
        assert said.count("ended because its disk failed") >= 4, (
            "the supervisor restarts a shard whose disk failed"
        )
        assert sorted(read(nodes, "kept")) == sorted(acknowledged)


@pytest.mark.release
def test_a_node_with_a_large_log_reads_only_a_small_part_at_its_start(tmp_path: Path) -> None:
    """The node starts from checkpoints, without a full scan."""
    with cluster(tmp_path, nodes=1) as nodes:
        rows = [os.urandom(1_000) for _ in range(20_000)]

        async def fill() -> None:
            async with nodes.engine() as engine:
                await engine.create_topic("large", TopicConfig(partitions=1))
                for _ in range(20):
                    await engine.publish_many("large", rows)

        run(fill(), 100)
        nodes.run("cluster", "restart", "node-1")  # a clean stop writes a checkpoint
        nodes.run("cluster", "kill", "node-1")
        nodes.run("cluster", "restart", "node-1")
        _, shard, _view = nodes.processes("node-1")
        read = shard.io_counters().read_chars
        assert read < 200 * MIB, "of 400 MB, only the journal and the newest records are read"
