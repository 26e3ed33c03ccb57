"""`aegis cluster chaos`: its schedule, and its verdicts on real nodes."""

from __future__ import annotations

import json
import os
import signal
from itertools import islice
from types import SimpleNamespace

import psutil
import pytest

from aegis_cluster.cli.app import run
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, ensure_nodes
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.testing.local_chaos.schedule import FAULT_KINDS, planned_faults
from tests.cluster_directory import ENVIRONMENT, Directory
from tests.planted import assert_found, replacing
from tests.waiting import WAIT_MAX_S, wait_until

NODES = ["node-1", "node-2", "node-3"]
SWITCH = "AEGIS_TEST_LOSES_RECORDS"
SITECUSTOMIZE = f"""
import os, sys

if "aegis_cluster.node.shard_main" in sys.orig_argv:
    from aegis_cluster.broker.records.produce import ProduceCall
    from aegis_cluster.wire.batch import with_header
    from aegis_cluster.wire.layout import batch_header

    append = ProduceCall.append
    dropped = {{}}

    def forgetful(self, slot, partition, batch, header, stamps):
        key = partition.log_id, header.producer_id
        if os.path.exists(os.environ["{SWITCH}"]):
            if b"record-7" in batch and key not in dropped:
                dropped[key] = 1
                return self.settle(slot, [0, header.base_sequence, 0])
            if key in dropped:
                batch = with_header(batch, header._replace(base_sequence=header.base_sequence - 1))
                header = batch_header(batch)
        append(self, slot, partition, batch, header, stamps)

    ProduceCall.append = forgetful
"""
"""While a file exists, a leader acknowledges a record without storing it."""


def faults(seed, kinds=FAULT_KINDS, outages=False):
    return list(islice(planned_faults(seed, kinds, outages=outages), 30))


def test_a_seed_decides_the_faults():
    assert faults(7) == faults(7, FAULT_KINDS[::-1])
    assert faults(7) != faults(8)
    assert {fault.kind for fault in faults(7, ["pause"])} == {"pause"}


@pytest.mark.parametrize("seed", range(5))
def test_leaders_come_first_and_only_an_outage_hits_several_nodes(seed):
    leaders = {"orders/0": "node-2"}
    first = faults(seed)[:3]
    assert {fault.kind for fault in first} == set(FAULT_KINDS)
    assert [fault.targets(NODES, leaders) for fault in first] == [["node-2"]] * 3
    assert {len(fault.targets(NODES, {})) for fault in faults(seed)} == {1}
    assert {len(fault.targets(NODES, leaders)) for fault in faults(seed, outages=True)} == {1, 3}


def test_a_missing_or_stopped_cluster_is_refused(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert run(["cluster", "chaos"]) == 2
    assert "aegis cluster up" in capsys.readouterr().err
    ensure_nodes(tmp_path, ClusterOptions(3, base_port=free_base_port()))
    assert run(["cluster", "chaos"]) == 1
    assert "Start node-1, node-2 and node-3 first" in capsys.readouterr().err


@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(400)
class TestOnRealNodes:
    @pytest.fixture(scope="class")
    @classmethod
    def cluster(cls, module_path):
        hooks = module_path / "hooks"
        hooks.mkdir()
        (hooks / "sitecustomize.py").write_text(SITECUSTOMIZE)
        directory = Directory(module_path / "cluster", free_base_port())
        path = f"{hooks}{os.pathsep}{ENVIRONMENT['PYTHONPATH']}"
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(ENVIRONMENT, "PYTHONPATH", path)
            patch.setitem(ENVIRONMENT, SWITCH, str(directory.path / "loses"))
            try:
                directory.up()
                directory.run("topic", "create", "orders")
                yield directory
            finally:
                directory.run("cluster", "down")

    def chaos(self, cluster, *options):
        with cluster.start("cluster", "chaos", "--for=0s", "--seed=7", *options) as process:
            out, errors = process.communicate(timeout=3 * WAIT_MAX_S)
        assert b"Traceback" not in errors
        return process.returncode, out.decode()

    def test_a_planted_loss_of_acknowledged_records_fails(self, cluster):
        nodes = SimpleNamespace(lose_records=False)

        def reports_a_loss():
            if nodes.lose_records:
                (cluster.path / "loses").touch()
            try:
                code, said = self.chaos(cluster, "--fault=restart")
            finally:
                (cluster.path / "loses").unlink(missing_ok=True)
            assert cluster.alive() == NODES
            if code:
                verdict = said.splitlines()[-1]
                assert code == 1, said
                assert verdict.startswith("FAILED")
                assert " 0 lost" not in verdict
                assert " lost" in verdict
            return code

        assert_found(replacing(nodes, "lose_records", True), reports_a_loss)

    def test_a_healthy_cluster_passes_and_nothing_is_left(self, cluster):
        address = f"tcp://127.0.0.1:{cluster.base_port + 101}"
        with StreamingEngine.connect(address) as engine, engine.subscribe("*") as everything:
            code, said = self.chaos(cluster, "--fault=kill", "--json")
            report = json.loads(said)
            assert (code, report["problems"]) == (0, [])
            assert everything.poll(timeout=0) == []
            assert engine.list_topics() == ["orders"]
            assert engine.list_groups() == []
        assert report["records"]["acknowledged"] > 0
        events = [entry for entry in report["timeline"] if entry["event"] != "leader"]
        assert [entry["event"] for entry in events] == ["kill", "start", "recovered"]
        assert "orders/0" in events[0]["partitions"]
        assert cluster.alive() == NODES

    @pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["Ctrl-C", "kill -9"])
    def test_an_interrupted_run_resumes_the_paused_node(self, cluster, number):
        def paused():
            processes = [cluster.processes(name)[0] for name in NODES]
            return any(process.status() == psutil.STATUS_STOPPED for process in processes)

        command = ("cluster", "chaos", "--for=10m", "--fault=pause")
        with cluster.start(*command, start_new_session=True) as process:
            wait_until(paused, "a pause")
            os.killpg(process.pid, number)
            out, _ = process.communicate(timeout=WAIT_MAX_S)  # also waits for the injector
        assert not paused()
        if number == signal.SIGINT:
            assert process.returncode == 130
            assert out.splitlines()[-1].startswith(b"PASSED")
            assert cluster.alive() == NODES
