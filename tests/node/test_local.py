"""`cluster up`, `down`, `kill` and `restart` with fake nodes, which are mere processes."""

from __future__ import annotations

import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest

from aegis_cluster import limits
from aegis_cluster.errors import (
    ConfigError,
    NotReady,
    Unavailable,
    WrongCluster,
)
from aegis_cluster.node.directory.identity import read_identity
from aegis_cluster.node.directory.run_file import read_run_file, running_process
from aegis_cluster.node.local_cluster import control
from aegis_cluster.node.local_cluster.control import LocalCluster
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    LocalNode,
    load_nodes,
    lock_node_files,
)
from aegis_cluster.storage.files.disk import RealDisk, remove_tree
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


ALL = ["node-1", "node-2", "node-3"]


class Cluster(LocalCluster):
    """Three fake nodes in a directory; the probe sees those that have written their run file and
    run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.reported: list[str] = []
        self.serving = True
        self.taken: dict[int, int] = {}
        """Ports that another program has taken, by the base port of the node that needs them."""
        self.in_sync: list[list[str]] = []
        """The nodes in sync with the partition's leader, for each of the next looks; later all
        are in sync."""
        super().__init__(
            directory,
            probe=self.probe,
            notify=self.reported.append,
            command=lambda file: [
                sys.executable, "-m", "tests.node.fake_node", "--config", str(file)
            ],
            taken_port=lambda address, _: self.taken.get(address.base_port),
        )  # fmt: skip

    def nodes(self) -> list[LocalNode]:
        return load_nodes(self.directory)

    def probe(self, endpoint: str, timeout: float) -> dict[str, Any]:
        assert timeout > 0
        node = next(n for n in self.nodes() if n.config.endpoint == endpoint)
        if not self.serving or not self.serves(node):
            raise Unavailable(f"{endpoint} does not answer")
        seen = [{"name": n.name, "alive": self.serves(n)} for n in self.nodes()]
        in_sync = self.in_sync.pop(0) if self.in_sync else ALL
        partition = {"partition": 0, "replicas": ALL, "in_sync": in_sync}
        topics = [{"name": "orders", "partitions": [partition]}]
        return {"nodes": seen, "topics": topics, "release": {"finalized": "0.8"}}

    def serves(self, node: LocalNode) -> bool:
        """Return whether the node itself has written its run file and still runs."""
        found = read_run_file(node.config.data)
        return found is not None and found.boot_id != "" and node.name in self.running()

    def running(self) -> list[str]:
        return [node.name for node in self.nodes() if running_process(node.config.data) is not None]

    def pids(self) -> list[int]:
        found = [read_run_file(node.config.data) for node in self.nodes()]
        return [run.mark.pid for run in found if run is not None]

    def set_mode(self, name: str, mode: str) -> None:
        (self.directory / "data").mkdir(exist_ok=True)
        (self.directory / "data" / f"{name}.mode").write_text(mode)


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.chdir(ROOT)
    cluster = Cluster(tmp_path)
    yield cluster
    if (tmp_path / "nodes").exists():
        cluster.down()


def test_up_writes_node_files_formats_and_starts_nodes_and_waits_for_them(cluster: Cluster) -> None:
    nodes = cluster.up(ClusterOptions(nodes=3))
    assert cluster.running() == ALL
    identities = [read_identity(RealDisk(), str(node.config.data)) for node in nodes]
    assert all(identity and len(identity.initial_members) == 3 for identity in identities)
    assert cluster.reported[:3] == [f"starting {name}" for name in ALL]
    assert cluster.reported[3:] == [f"{name} serves" for name in ALL]


def test_up_refuses_an_answer_from_another_cluster_and_ends_its_nodes(cluster: Cluster) -> None:
    """The other cluster has taken the port after `up` had checked it."""

    def other(endpoint: str, timeout: float) -> dict[str, Any]:
        return cluster.probe(endpoint, timeout) | {"cluster_id": "another"}

    cluster._probe = other
    with pytest.raises(WrongCluster, match="--base-port 8000"):
        cluster.up(ClusterOptions(nodes=1))
    assert cluster.running() == []


@pytest.mark.parametrize("answers", [True, False])
@pytest.mark.parametrize("secure", [True, False])
def test_up_writes_and_starts_nothing_if_its_ports_are_taken(
    cluster: Cluster, *, answers: bool, secure: bool
) -> None:
    """Node files left there would lead later commands to the other cluster."""

    def other(endpoint: str, timeout: float) -> dict[str, Any]:
        if not answers:
            raise Unavailable(f"{endpoint} does not answer")
        return {"cluster_id": "another", "nodes": [], "topics": []}

    cluster._probe = other
    cluster.taken = {7200: 7202}
    with pytest.raises(WrongCluster if answers else Unavailable) as refused:
        cluster.up(ClusterOptions(nodes=3, secure=secure))
    assert ("Another cluster answers at tcp://127.0.0.1:7201" in str(refused.value)) == answers
    assert ("Port 7202, which node-2 needs" in str(refused.value)) != answers
    assert list(cluster.directory.iterdir()) == []
    assert cluster.reported == []
    cluster._probe = cluster.probe
    cluster.up(ClusterOptions(nodes=1, base_port=8000))  # the error message proposes this port


def test_up_starts_nothing_if_the_ports_of_a_stopped_node_are_taken(cluster: Cluster) -> None:
    cluster.up(ClusterOptions(nodes=2))
    cluster.down()
    cluster.taken = {7200: 7201}
    cluster.reported.clear()
    with pytest.raises(Unavailable, match="Port 7201, which node-2 needs"):
        cluster.up(ClusterOptions())
    assert cluster.reported == []
    assert cluster.running() == []


def test_up_reports_invalid_settings_of_the_client_at_once(cluster: Cluster) -> None:
    """The client that asks the nodes reads these settings; `up` does not retry until its
    deadline."""

    def fail(endpoint: str, timeout: float) -> dict[str, Any]:
        raise ConfigError("client.key is damaged")

    cluster._probe = fail
    with pytest.raises(ConfigError, match=r"client\.key is damaged"):
        cluster.up(ClusterOptions(nodes=1))


def test_down_ends_a_node_that_has_not_finished_its_start(cluster: Cluster) -> None:
    cluster.serving = False
    cluster.set_mode("node-1", "slow")
    with pytest.raises(Unavailable, match="did not serve in time"):
        cluster.up(ClusterOptions(nodes=1), seconds=0.1)
    (pid,) = cluster.pids()
    assert [node.name for node in cluster.down()] == ["node-1"]
    assert not is_running(pid)


def test_each_node_leads_its_own_process_group(cluster: Cluster) -> None:
    nodes = cluster.up(ClusterOptions())
    groups = [read_run_file(node.config.data).mark.group for node in nodes]  # type: ignore[union-attr]
    assert groups == cluster.pids()


def test_down_ends_all_nodes_and_can_be_repeated(cluster: Cluster) -> None:
    cluster.up(ClusterOptions())
    pids = cluster.pids()
    assert [node.name for node in cluster.down()] == ALL
    assert cluster.running() == []
    assert not any(is_running(pid) for pid in pids)
    assert cluster.down() == []


def test_up_starts_only_nodes_that_do_not_run(cluster: Cluster) -> None:
    cluster.up(ClusterOptions())
    before = cluster.pids()
    cluster.kill("node-2")
    assert cluster.running() == ["node-1", "node-3"]
    cluster.reported.clear()
    cluster.up(ClusterOptions())
    after = cluster.pids()
    assert cluster.reported[0] == "starting node-2"
    assert [after[0], after[2]] == [before[0], before[2]]
    assert after[1] != before[1]


def test_kill_ends_the_whole_process_group(cluster: Cluster) -> None:
    cluster.up(ClusterOptions())
    run = read_run_file(cluster.nodes()[1].config.data)
    assert run is not None
    child = psutil.Process(int(run.boot_id))  # the fake node stores its child's pid there
    cluster.kill("node-2")
    assert not is_running(child.pid)
    with pytest.raises(NotReady, match="node-2 does not run"):
        cluster.kill("node-2")


def test_restart_works_for_running_and_for_stopped_nodes(cluster: Cluster) -> None:
    cluster.up(ClusterOptions())
    before = cluster.pids()
    cluster.restart("node-1")
    cluster.kill("node-3")
    cluster.restart("node-3")
    after = cluster.pids()
    assert cluster.running() == ALL
    assert after[1] == before[1]
    assert after[0] != before[0]
    assert after[2] != before[2]


def test_restart_waits_until_the_node_has_caught_up(cluster: Cluster) -> None:
    """Otherwise the next restart could leave only one replica that is in sync, and writes would
    stop."""
    cluster.up(ClusterOptions())
    cluster.in_sync = [["node-1", "node-3"]] * 5
    cluster.restart("node-2")
    assert cluster.in_sync == []
    cluster.in_sync = [["node-1", "node-3"]] * 1_000
    with pytest.raises(Unavailable, match=r"node-2 serves, but has not caught up .*: orders/0\."):
        cluster.restart("node-2", seconds=3)


def test_up_restarts_nodes_for_a_gateway_in_turn_and_for_keys_at_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def steps(wanted: ClusterOptions) -> list[str]:
        cluster.reported.clear()
        cluster.up(wanted)
        return [step for step in cluster.reported if "serves" not in step]

    taken = {9093}
    monkeypatch.setattr(control, "is_taken", lambda _, port: port in taken)
    monkeypatch.setattr(control, "serves", lambda *_: True)
    cluster.up(ClusterOptions())
    cluster.kill("node-3")
    with pytest.raises(Unavailable, match="Port 9093, which node-2 needs for `kafka`"):
        steps(ClusterOptions(kafka=True))
    assert cluster.reported == []
    taken.clear()
    assert steps(ClusterOptions(kafka=True)) == [
        "added kafka to nodes/node-3.toml", "starting node-3",
        "stopping node-1", "added kafka to nodes/node-1.toml", "starting node-1",
        "stopping node-2", "added kafka to nodes/node-2.toml", "starting node-2",
    ]  # fmt: skip
    assert steps(ClusterOptions(kafka=True)) == []
    verbs = [step.split()[0] for step in steps(ClusterOptions(secure=True))]
    assert verbs == ["stopping"] * 3 + ["added"] * 3 + ["starting"] * 3


def test_a_failed_up_is_completed_by_the_next_one(cluster: Cluster) -> None:
    cluster.set_mode("node-2", "die")
    with pytest.raises(
        Unavailable, match=r"node-2 ended while starting, with code 1:\n  port 7101"
    ):
        cluster.up(ClusterOptions())
    cluster.set_mode("node-2", "")
    cluster.up(ClusterOptions())
    assert cluster.running() == ALL


def test_a_wiped_node_returns_as_a_new_member(cluster: Cluster) -> None:
    nodes = cluster.up(ClusterOptions())
    cluster.kill("node-3")
    remove_tree(RealDisk(), str(nodes[2].config.data))
    cluster.up(ClusterOptions())
    identity = read_identity(RealDisk(), str(nodes[2].config.data))
    assert identity is not None
    assert identity.initial_members == ()


def test_up_names_the_nodes_that_do_not_serve_by_the_deadline(cluster: Cluster) -> None:
    cluster.serving = False
    with pytest.raises(Unavailable, match=r"node-1, node-2, node-3 did not serve in time: tcp://"):
        cluster.up(ClusterOptions(), seconds=0.5)
    assert cluster.running() == ALL


def test_up_shows_the_log_of_a_node_that_the_others_do_not_see(cluster: Cluster) -> None:
    nodes = cluster.up(ClusterOptions())
    cluster.kill("node-2")
    cluster.set_mode("node-2", "slow")
    (nodes[1].config.data / "node.log").write_text("its own reason\n")
    with pytest.raises(Unavailable, match=r"does not see node-2 yet:\n  its own reason"):
        cluster.up(ClusterOptions(), seconds=0.5)


def test_up_reports_a_running_node_that_ends_meanwhile(cluster: Cluster) -> None:
    cluster.up(ClusterOptions())
    cluster.kill("node-3")

    def probe(endpoint: str, timeout: float) -> dict[str, Any]:
        cluster.kill("node-1")
        raise Unavailable(f"{endpoint} does not answer")

    cluster._probe = probe  # it is called once node-3 has been started
    with pytest.raises(Unavailable, match="node-1 has ended"):
        cluster.up(ClusterOptions())
    assert cluster.reported.count("starting node-3") == 2


def test_down_kills_a_node_that_ignores_signals(cluster: Cluster, monkeypatch) -> None:
    monkeypatch.setattr(limits, "NODE_STOP_MS", 1_000)
    cluster.set_mode("node-1", "stubborn")
    cluster.up(ClusterOptions(nodes=1))
    cluster.down()
    assert "node-1 does not exit; it is killed" in cluster.reported
    assert cluster.running() == []


def test_a_second_command_is_refused_while_one_is_at_work(cluster: Cluster) -> None:
    cluster.serving = False
    failures: list[BaseException] = []

    def up() -> None:
        try:
            cluster.up(ClusterOptions(), seconds=20)
        except Unavailable as error:
            failures.append(error)

    thread = threading.Thread(target=up)
    thread.start()
    wait_until(lambda: "starting node-3" in cluster.reported, "the first command is at work")
    with pytest.raises(NotReady, match="another command is at work on the nodes in"):
        cluster.down()
    cluster.serving = True
    thread.join(20)
    assert failures == []


def test_up_is_refused_while_another_command_writes_node_files(cluster: Cluster) -> None:
    folder = cluster.directory / "nodes"
    folder.mkdir()
    with lock_node_files(folder), pytest.raises(NotReady, match="another command is at work"):
        cluster.up(ClusterOptions(nodes=1))
    folder.rmdir()


def test_a_directory_without_nodes_and_an_unknown_node_are_refused(cluster: Cluster) -> None:
    with pytest.raises(ConfigError, match="holds no configuration files"):
        cluster.down()
    cluster.up(ClusterOptions(nodes=1))
    with pytest.raises(ConfigError, match="there is no node node-9 here; nodes: node-1"):
        cluster.kill("node-9")


def test_unreadable_node_files_are_not_reported_as_missing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.up(ClusterOptions(nodes=1))
    with monkeypatch.context() as patched:
        patched.setattr("os.access", lambda *_: False)
        with pytest.raises(ConfigError, match="nodes cannot be read: Permission denied"):
            cluster.down()
        with pytest.raises(ConfigError, match="nodes cannot be read: Permission denied"):
            cluster.up(ClusterOptions())


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
