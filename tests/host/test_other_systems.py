"""Behavior that only macOS needs, with its condition imitated."""

import socket
import subprocess
import sys

import pytest

from aegis_cluster.config import HostPort
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.host.system import sockets
from aegis_cluster.node import gateways

FORKING = """
import os, sys
from unittest.mock import patch
from aegis_cluster.host import system

with patch("os.path.isdir", lambda path: False), system.short_path(sys.argv[1]) as path:
    if (child := os.fork()) == 0:
        sys.exit()
    os.waitpid(child, 0)
    assert os.path.samefile(path, sys.argv[1])
assert not os.path.lexists(path)
"""
GATEWAY = """
import resource
from unittest.mock import Mock, patch
from aegis_cluster.client import gateway_start

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 512))
with patch.multiple(gateway_start, read_arguments=Mock(), log_to_parent=Mock(), socket=Mock()):
    gateway_start.gateway_start("")
assert resource.getrlimit(resource.RLIMIT_NOFILE) == (512, 512)
"""


def test_a_port_that_can_be_bound_beside_a_listener_is_taken(monkeypatch):
    monkeypatch.setattr(sockets, "BINDS_BESIDE_LISTENERS", True)
    monkeypatch.setattr(gateways, "BIND_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        assert system.has_other_listener("127.0.0.1", port)
        assert system.has_other_listener("0.0.0.0", port)
        with monkeypatch.context() as patch, pytest.raises(ConfigError, match="already in use"):  # noqa: PT012
            patch.setattr(socket, "create_server", lambda *_, **__: "bound")
            gateways._listen("kafka", HostPort("127.0.0.1", port))
    assert not system.has_other_listener("127.0.0.1", port)


@pytest.mark.slow
def test_a_forked_child_leaves_its_parents_short_path(tmp_path):
    subprocess.run([sys.executable, "-c", FORKING, tmp_path], check=True)


@pytest.mark.slow
def test_a_gateway_raises_its_soft_limit_of_open_files():
    subprocess.run([sys.executable, "-c", GATEWAY], check=True)


@pytest.mark.slow
def test_the_benchmark_leaves_out_writes_that_psutil_cannot_count():
    program = """
import psutil
del psutil.Process.io_counters
from aegis_cluster.bench import idle, scenarios
goals = [goal for each in scenarios.GROWTH for some in each.goals.values() for goal in some]
assert idle.CPU in str(goals) and idle.WRITTEN not in str(goals) and idle.GROWTH not in str(goals)
assert idle._written([psutil.Process()]) == 0
"""
    subprocess.run([sys.executable, "-c", program], check=True)
