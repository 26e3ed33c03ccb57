"""Engines under gevent, with libraries that are only on `sys.path`, and at wrong ports."""

import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import Unavailable
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.testing.kafka_broker import kafka_broker
from tests.waiting import WAIT_MAX_S

pytestmark = pytest.mark.processes


def run(directory, *command):
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=200)


@pytest.mark.parametrize("how", ["connect", "open"])
def test_an_engine_works_under_gevent(tmp_path, how):
    program = Path(__file__).with_name("under_gevent.py")
    ended = run(tmp_path, sys.executable, "-P", program, how, "./log")
    assert ended.returncode == -signal.SIGTERM, ended.stderr
    with StreamingEngine.open(tmp_path / "log", request_timeout=WAIT_MAX_S) as engine:
        assert sorted(message.payload for message in engine.history("orders", 99)) == list(
            range(23)
        )


ON_THE_PATH = """
import sys
sys.path += sys.argv[1:]
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.testing.kafka_broker import kafka_broker
with kafka_broker(topics=["orders"]) as kafka:
    StreamingEngine.connect(kafka.bootstrap_servers, request_timeout=999).start()
"""


def test_a_broker_starts_from_sys_path_and_its_port_is_named_as_kafkas(tmp_path):
    venv.create(tmp_path / "bare", symlinks=True)
    (private := tmp_path / "own").mkdir()
    (private / "queue.py").write_text("raise SystemExit(7)")
    paths = private, Path(__file__).parents[2], *sys.path
    ended = run(tmp_path, tmp_path / "bare/bin/python", "-c", ON_THE_PATH, *paths)
    assert "listener for Kafka" in ended.stderr.splitlines()[-1], ended.stderr


def test_a_child_that_cannot_start_fails_the_call_with_its_error(tmp_path, monkeypatch):
    (tmp_path / "msgspec.py").write_text("raise ImportError('it is broken')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    for block in kafka_broker(), StreamingEngine.open(tmp_path / "log", kafka="127.0.0.1:0"):
        with pytest.raises(Unavailable, match="it is broken"), block:
            pass
    StreamingEngine.open(tmp_path / "log").start().close()


def test_a_missing_extra_names_the_installer_of_a_tool(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    assert install_command("http") == "pip install 'aegis-cluster[http]'"
    (tmp_path / "uv-receipt.toml").touch()
    assert install_command("http").startswith("uv tool install --force 'aegis-cluster[http]")
