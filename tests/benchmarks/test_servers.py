"""Servers of other systems end with the block that started them, however it ends."""

from __future__ import annotations

import sys

import psutil
import pytest

from aegis_cluster.errors import Unavailable
from aegis_cluster.node.processes import wait_for_end
from tools.benchmarks import servers

SLEEP = [sys.executable, "-c", "import time; time.sleep(600)"]


def test_all_servers_end_with_their_block(tmp_path):
    def fail():
        with servers.running(tmp_path, {"a": SLEEP, "b": SLEEP}) as found:
            pids.extend([found.pid("a"), found.pid("b")])
            found.check()
            raise KeyboardInterrupt

    pids = []
    with pytest.raises(KeyboardInterrupt):
        fail()
    assert len(set(pids)) == 2
    assert not any(map(psutil.pid_exists, pids))


def test_only_a_server_that_has_ended_is_started_again(tmp_path):
    with servers.running(tmp_path, {"a": SLEEP, "b": SLEEP}) as found:
        before = {name: found.pid(name) for name in "ab"}
        killed = psutil.Process(before["a"])
        killed.kill()
        assert wait_for_end([killed], 60_000) == []
        found.start()
        assert found.pid("b") == before["b"]
        assert found.pid("a") != before["a"]


def test_the_output_of_a_server_that_has_ended_is_reported(tmp_path):
    with servers.running(tmp_path, {"a": [sys.executable, "-c", "exit('no disk')"]}) as found:
        assert wait_for_end([psutil.Process(found.pid("a"))], 60_000) == []
        with pytest.raises(Unavailable, match=r"a has ended with code 1:\nno disk"):
            found.check()
