"""A node follows the limits of its container, and tells of processes that were killed."""

from __future__ import annotations

import json
import time

import pytest

from aegis_cluster import node_config
from aegis_cluster.broker.network.clients import IN_FLIGHT
from aegis_cluster.cli.doctor.checks import check_diagnostics
from aegis_cluster.cli.nodes import status_report
from aegis_cluster.host import sizing
from aegis_cluster.host.control_group import Cgroup
from aegis_cluster.limits import MIB
from aegis_cluster.monitoring import health
from aegis_cluster.node import deaths
from aegis_cluster.node.diagnostics import machine_diagnostics, node_diagnostics
from aegis_cluster.node.log import NodeLog, last_lines, stuck_line
from tests.node.test_environment import LEAST

V2 = "30 25 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n"
V1 = (
    "31 25 0:27 {0} /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n"
    "32 25 0:28 {0} /sys/fs/cgroup/cpu,cpuacct ro - cgroup cgroup rw,cpu,cpuacct\n"
    "33 25 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n"
)
CPU = "cpu,cpuacct/cpu.cfs_"


def group(root, membership, mounts, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {
        "proc/self/cgroup": membership,
        "proc/self/mountinfo": mounts,
        **files,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return Cgroup(root)


@pytest.mark.parametrize(
    ("membership", "mounts", "files", "memory", "cores"),
    [
        ("0::/", V2, {"memory.max": 1000, "cpu.max": "250000 100000"}, 1000, 2.5),
        ("0::/", V2, {"memory.max": "max", "cpu.max": "max 100000"}, None, 8),
        ("0::/a/b", V2, {"a/b/memory.max": "max", "a/memory.max": 7, "a/cpu.max": "1 2"}, 7, 0.5),
        ("0::/a", V2, {"a/memory.max": 9, "a/memory.high": 5, "b/memory.max": 1}, 5, 8),
        (
            "4:memory:/docker/x\n3:cpu,cpuacct:/docker/x\n0::/",
            V1.format("/docker/x"),
            {"memory/memory.limit_in_bytes": 6, f"{CPU}quota_us": 30, f"{CPU}period_us": 10},
            6,
            3,
        ),
        (
            "4:memory:/\n3:cpu,cpuacct:/",
            V1.format("/"),
            {
                "memory/memory.limit_in_bytes": 2**63 - 4096,
                f"{CPU}quota_us": -1,
                f"{CPU}period_us": 1,
            },
            None,
            8,
        ),
        ("", "", {}, None, 8),
    ],
)
def test_the_lowest_limit_of_either_version_counts(
    tmp_path, monkeypatch, membership, mounts, files, memory, cores
):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(8), raising=False)
    found = group(tmp_path, membership, mounts, files)
    assert (found.memory_bytes(), found.cores()) == (memory, cores)


@pytest.mark.parametrize(
    ("container", "setting", "limit", "shards"),
    [
        ("max", "", None, 4),
        (1024 * MIB, "", 1024, 2),
        (1024 * MIB, "8GB", 1024, 2),
        ("max", "256MB", 256, 1),
    ],
)
def test_shards_and_buffers_follow_the_container_or_the_setting(
    tmp_path, monkeypatch, container, setting, limit, shards
):
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(64), raising=False)
    found = group(tmp_path, "0::/", V2, {"memory.max": container, "cpu.max": "45 10"})
    monkeypatch.setattr(node_config, "Cgroup", lambda: found)
    node = node_config.own_node_config(
        None, LEAST | {"AEGIS_SHARDS": "auto", "AEGIS_MEMORY": setting}
    )
    assert (node.memory_limit, node.shards) == (limit and limit * MIB, shards)
    assert (node.memory_share < 1) == (limit is not None)
    assert node.memory_share * shards * sizing.SHARD_BUFFERS_BYTES < (limit or 1e9) * MIB


def test_in_a_small_node_one_client_still_leaves_capacity_for_others():
    small = IN_FLIGHT.times(sizing.SHARE_MIN)
    assert MIB < small.client_max <= small.all_max / 2 < IN_FLIGHT.all_max / 16


def test_doctor_warns_of_too_little_memory(tmp_path):
    variables = {"AEGIS_MEMORY": "128MB", "AEGIS_SHARDS": "2", "AEGIS_DATA": str(tmp_path)}
    checks = check_diagnostics(
        node_diagnostics(node_config.own_node_config(None, LEAST | variables)), 1
    )
    assert "little_memory" in [check.code for check in checks]


def test_a_kill_for_memory_needs_attention_for_an_hour_and_is_reported_for_a_day(
    tmp_path, monkeypatch
):
    def seen():
        diagnostics = machine_diagnostics(tmp_path)
        nodes = [{"name": "a", "deaths": diagnostics["deaths"]}]
        codes = {check.code for check in check_diagnostics(diagnostics, 1)} & {
            "killed_for_memory",
            "process_died",
        }
        verdict = list(health._short_of_memory({"nodes": nodes}))
        return verdict, "".join(status_report._deaths(nodes)), codes

    noted = deaths.ProcessExitLog(
        tmp_path, group(tmp_path, "0::/", V2, {"memory.events": "oom_kill 3"})
    )
    noted.died("kafka", -9)
    verdict, lines, codes = seen()
    assert (verdict, codes) == ([], {"process_died"})
    assert lines.startswith("a: Kafka was killed (SIGKILL), ")
    for kills in (4, 5):
        group(tmp_path, "0::/", V2, {"memory.events": f"oom 9\noom_kill {kills}"})
        noted.poll()
        noted.died("shard 0", -9)
    verdict, lines, codes = seen()
    assert verdict == ["processes of a were killed for lack of memory"]
    assert "Shard 0 was killed for lack of memory, 2 times, last " in lines
    assert codes == {"killed_for_memory"}
    now = time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: now + 3_601 * 10**9)
    assert seen()[::2] == ([], {"process_died"})
    monkeypatch.setattr(time, "time_ns", lambda: now + 25 * 3_600 * 10**9)
    assert seen() == ([], "", set())


def test_the_file_of_deaths_is_bounded_and_may_be_damaged(tmp_path):
    (tmp_path / deaths.DEATHS_NAME).write_bytes(b"\0[")
    noted = deaths.ProcessExitLog(tmp_path)
    for _ in range(2 * deaths.KEPT):
        noted.died("shard 0", 1)
    assert len(deaths.recent_process_exits(tmp_path)) == deaths.KEPT


def test_a_log_in_json_has_one_line_for_an_event_and_commands_still_read_it(tmp_path):
    log = NodeLog(tmp_path, json_of="a")
    log.write("shard-0", "ERROR It failed.\nTraceback \x1b\udc80\n")
    log.write("supervisor", "shard 0 is stuck", "WARNING")
    log.close()
    first, second = map(json.loads, log.path.read_text().splitlines())
    assert first.pop("time").endswith("Z")
    message = "It failed.\nTraceback \x1b\udc80"
    assert first == {"level": "error", "node": "a", "source": "shard-0", "message": message}
    assert second["level"] == "warning"
    assert last_lines(tmp_path, 3)[1].endswith(r" shard-0: Traceback \u001b\udc80")
    assert stuck_line(tmp_path, 0).endswith("supervisor: shard 0 is stuck")
