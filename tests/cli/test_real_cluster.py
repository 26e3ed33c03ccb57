"""The commands on a real cluster of three nodes, with its processes, ports and signals."""

from __future__ import annotations

import json
import shutil
import signal
import socket
import subprocess
from typing import TYPE_CHECKING

import psutil
import pytest

from aegis_cluster.node.directory.format_plan import format_nodes
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, ensure_nodes
from aegis_cluster.storage.files.disk import RealDisk
from tests.cluster_directory import ROOT, Directory
from tests.ports import can_bind
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

SAMPLE = ROOT / "tests" / "data" / "flights-sample.csv.gz"

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


def runs(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.fixture(scope="module")
def cluster(module_path: Path) -> Iterator[Directory]:
    directory = Directory(module_path, free_base_port())
    directory.up()
    yield directory
    directory.run("cluster", "down")
    assert all(can_bind(node.config.base_port + 1) for node in directory.nodes())


@pytest.fixture
def whole(cluster: Directory) -> Directory:
    """Return the cluster with all of its nodes running."""
    cluster.up()
    return cluster


def test_the_status_has_its_documented_fields(whole: Directory) -> None:
    whole.run("topic", "create", "shape", "--partitions", "2", "--replication-factor", "3")
    view = whole.status()
    assert [node["name"] for node in view["nodes"]] == ["node-1", "node-2", "node-3"]
    assert all(node["alive"] for node in view["nodes"])
    assert view["nodes"][0]["endpoint"] == f"tcp://127.0.0.1:{whole.base_port + 101}"
    (topic,) = (topic for topic in view["topics"] if topic["name"] == "shape")
    for number, partition in enumerate(topic["partitions"]):
        assert partition["partition"] == number
        assert sorted(partition["replicas"]) == ["node-1", "node-2", "node-3"]
        assert {"leader", "in_sync", "log_start", "high_watermark"} <= partition.keys()
    assert "node-1" in whole.run("cluster", "status")
    whole.run("topic", "delete", "shape", "--yes")
    assert "shape" not in json.loads(whole.run("topic", "list", "--json"))
    assert "shape" in whole.run("topic", "describe", "shape", code=1)


def test_up_on_a_running_cluster_starts_nothing(whole: Directory) -> None:
    before = [process.pid for process in whole.processes("node-1")]
    assert "3 nodes serve" in whole.up()
    assert [process.pid for process in whole.processes("node-1")] == before


def test_a_published_file_is_consumed_whole(whole: Directory) -> None:
    whole.run("topic", "create", "flights", "--partitions", "3")
    whole.run(
        "publish", "flights", "--file", str(SAMPLE), "--key", "tailnum", "--no-key-value", "NA"
    )
    messages = whole.consume("flights")
    assert len(messages) == 25_000
    assert {message["partition"] for message in messages} == {0, 1, 2}
    assert all(
        message["key"]
        == (None if message["payload"]["tailnum"] == "NA" else message["payload"]["tailnum"])
        for message in messages
    )
    assert len(whole.consume("flights", "--count", "7")) == 7


def test_lines_from_a_pipe_are_published_and_consumed_at_once(whole: Directory) -> None:
    whole.run("topic", "create", "live")
    with (
        whole.start("consume", "live", "--from", "earliest", stdin=subprocess.DEVNULL) as reader,
        whole.start("publish", "live", stdin=subprocess.PIPE) as writer,
    ):
        assert writer.stdin is not None
        assert reader.stdout is not None
        for text in (b"one", b"two"):
            writer.stdin.write(text + b"\n")
            writer.stdin.flush()
            assert reader.stdout.readline().endswith(text + b"\n")
        writer.stdin.close()
        assert writer.wait(20) == 0
        reader.send_signal(signal.SIGINT)
        assert reader.wait(20) == 130
        assert b"Traceback" not in (reader.stderr.read() if reader.stderr else b"")


def test_consume_ends_quietly_when_its_output_is_closed(whole: Directory) -> None:
    whole.run("topic", "create", "many")
    text = whole.path / "many.txt"
    text.write_text("".join(f"{number}\n" for number in range(20_000)))
    whole.run("publish", "many", "--file", str(text))
    with whole.start("consume", "many", "--from", "earliest") as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        process.stdout.close()
        assert process.wait(20) == 0
        assert process.stderr is not None
        assert process.stderr.read() == b""


@pytest.mark.release
def test_a_killed_node_loses_no_message_and_catches_up_after_its_restart(whole: Directory) -> None:
    whole.run("topic", "create", "kept", "--partitions", "3", "--replication-factor", "3")
    text = whole.path / "kept.txt"
    text.write_text("".join(f"{number}\n" for number in range(1_000)))
    whole.run("publish", "kept", "--file", str(text))
    wait_until(lambda: whole.in_sync("kept"), "all replicas hold it", 20)
    processes = whole.processes("node-2")
    assert len(processes) == 3
    whole.run("cluster", "kill", "node-2")
    assert not any(runs(process) for process in processes)
    assert whole.alive() == ["node-1", "node-3"]
    described = json.loads(whole.run("topic", "describe", "kept", "--json"))
    assert not any("node-2" in partition["in_sync"] for partition in described["partitions"])
    whole.run("publish", "kept", "--file", str(text))
    assert "does not run" in whole.run("cluster", "kill", "node-2", code=1)
    whole.run("cluster", "restart", "node-2")
    assert whole.alive() == ["node-1", "node-2", "node-3"]
    wait_until(lambda: whole.in_sync("kept"), "node-2 catches up", 30)
    read = sorted(int(message["payload"]) for message in whole.consume("kept"))
    assert read == sorted([*range(1_000), *range(1_000)])


def test_a_killed_shard_is_restarted(whole: Directory) -> None:
    supervisor, shard, _view = whole.processes("node-1")
    shard.kill()
    wait_until(lambda: not runs(shard), "the shard is dead")
    wait_until(lambda: len(supervisor.children()) == 2, "there is a new one")
    wait_until(lambda: len(whole.alive()) == 3, "it serves", 30)
    assert "was ended by signal 9" in (whole.nodes()[0].config.data / "node.log").read_text()


def test_a_shard_ends_with_its_killed_supervisor(whole: Directory) -> None:
    processes = whole.processes("node-3")
    processes[0].kill()
    wait_until(lambda: not any(map(runs, processes)), "all are gone")
    whole.up()
    assert len(whole.alive()) == 3


@pytest.mark.release
def test_two_clusters_run_on_one_machine(whole: Directory, tmp_path: Path) -> None:
    second = Directory(tmp_path / "second", free_base_port())
    try:
        second.up()
        second.run("topic", "create", "here")
        assert json.loads(second.run("topic", "list", "--json")) == ["here"]
        assert "here" not in json.loads(whole.run("topic", "list", "--json"))
    finally:
        second.run("cluster", "down")
    assert len(whole.alive()) == 3


@pytest.mark.release
def test_commands_in_a_directory_never_reach_the_cluster_of_another(
    whole: Directory, tmp_path: Path
) -> None:
    """The other cluster has the ports that this directory's node files name."""
    whole.run("topic", "create", "precious")
    second = Directory(tmp_path / "second", whole.base_port)
    assert "Another cluster answers" in second.up(code=1)
    assert list(second.path.iterdir()) == []
    assert "Nothing says where the data is" in second.run("topic", "delete", "precious", code=2)

    # Release 0.1.0 left such node files behind after a refused `up`.
    nodes = ensure_nodes(second.path, ClusterOptions(nodes=3, base_port=whole.base_port))
    format_nodes(RealDisk(), [node.config for node in nodes], str(second.path / "format-plan"))
    for command in (
        ["topic", "delete", "precious"],
        ["topic", "create", "more"],
        ["topic", "describe", "precious"],
        ["cluster", "status"],
        ["publish", "precious"],
        ["consume", "precious"],
        ["node", "health", "--config", str(nodes[0].file)],
    ):
        assert "cluster" in second.run(*command, code=1), command
    address = nodes[0].config.endpoint
    assert "precious" in second.run("topic", "list", "--bootstrap", address)
    assert "precious" in whole.run("topic", "list")
    whole.run("topic", "delete", "precious", "--yes")


def test_a_node_ends_when_its_data_directory_is_replaced(tmp_path: Path) -> None:
    """Otherwise no command could stop it, and its next shard would run in the new directory."""
    directory = Directory(tmp_path / "replaced", free_base_port())
    up = ("cluster", "up", "--nodes", "1", "--base-port", f"{directory.base_port}")
    directory.run(*up)
    supervisor, *_ = directory.processes("node-1")
    try:
        shutil.rmtree(tmp_path / "replaced" / "data")
        wait_until(lambda: not runs(supervisor), "the old node has ended", 20)
        directory.run(*up)
        assert directory.alive() == ["node-1"]
        assert "1 node stopped" in directory.run("cluster", "down")
    finally:
        if runs(supervisor):
            supervisor.kill()


def test_a_taken_port_is_named_and_the_next_up_succeeds(tmp_path: Path) -> None:
    directory = Directory(tmp_path / "taken", free_base_port())
    port = directory.base_port + 201
    with socket.socket() as taken:
        taken.setsockopt(
            socket.SOL_SOCKET, socket.SO_REUSEADDR, 1
        )  # connections of an earlier cluster may linger
        taken.bind(("127.0.0.1", port))
        taken.listen()
        said = directory.up(code=1)
        assert f"Port {port}, which node-2 needs, is taken by another program" in said
        assert list(directory.path.iterdir()) == [], "a refused `up` writes and starts nothing"
    try:
        directory.up()
        assert len(directory.alive()) == 3
    finally:
        directory.run("cluster", "down")


def test_a_stopped_cluster_is_reported_in_a_sentence(tmp_path: Path) -> None:
    directory = Directory(tmp_path / "down", free_base_port())
    said = directory.run("cluster", "status", code=2)
    assert said.startswith("aegis: ")
    nodes = ensure_nodes(directory.path, ClusterOptions(nodes=2, base_port=directory.base_port))
    format_nodes(RealDisk(), [node.config for node in nodes], str(directory.path / "format-plan"))
    said = directory.run("topic", "list", code=1)
    assert (
        said == "aegis: The cluster of this directory is stopped; `aegis cluster up` starts it.\n"
    )
    bootstrap = f"tcp://127.0.0.1:{directory.base_port + 101}"
    said = directory.run("topic", "list", "--bootstrap", bootstrap, "--timeout", "500ms", code=1)
    assert said.startswith("aegis: ")
    assert "Traceback" not in said
