"""The processes of a shared directory are killed, frozen and forked."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from aegis_cluster import AegisError
from aegis_cluster.sync import StreamingEngine
from chaos.shared_directory import problems, trial
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

SERVER = """
import os, sys
from aegis_cluster.sync import StreamingEngine
engine = StreamingEngine.connect(sys.argv[1]).start()
engine.create_topic("t")
engine.publish("t", "later", delay="1h")
print(len(engine.list_delayed("t")), flush=True)
input()
if os.fork():
    os.wait()
print("forked", flush=True)
input()
engine.publish("t", "child")
print(len(engine.list_delayed("t")), flush=True)
"""


@contextmanager
def server_of(path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", SERVER, path], start_new_session=True, **pipes
    ) as server:
        try:
            assert server.stdout.readline() == "1\n"
            yield server
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)


def next_step(server):
    print(file=server.stdin, flush=True)
    return server.stdout.readline()


@pytest.mark.release
@pytest.mark.timeout(3_600)  # each of its waits has a limit of its own
def test_every_acknowledged_message_is_there_once_and_in_order(tmp_path):
    run, found = asyncio.run(trial(tmp_path, 100))
    assert run.messages["writer"]
    assert found == []


@pytest.mark.parametrize("numbers", [[0], [0, 1, 1], [1, 0]])
def test_a_loss_a_repeat_and_a_swap_are_found(numbers):
    assert problems({("a", 0), ("a", 1)}, [("a", number) for number in numbers])


def test_errors_name_a_frozen_server(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("aegis_cluster.engine.shared_directory.PROBE_S", 0.1)
    with server_of(tmp_path) as server, StreamingEngine.connect(tmp_path) as engine:
        engine.publish("t", 0)
        server.send_signal(signal.SIGSTOP)
        os.waitpid(server.pid, os.WUNTRACED)
        for call in (
            lambda: engine.publish("t", 1, timeout=0.3),
            lambda: engine.offsets("t", timeout=0.3),
            lambda: engine.create_topic("u", timeout=0.3),
            lambda: engine.list_groups(timeout=0.3),
            StreamingEngine.connect(tmp_path, request_timeout=0.3).start,
        ):
            with pytest.raises(AegisError, match=f"served by process {server.pid} "):
                call()
        assert str(server.pid) in engine.healthy(timeout=0.3).reason
        wait_until(lambda: f"served by process {server.pid} " in caplog.text, "for the log")
        server.send_signal(signal.SIGCONT)
        assert engine.publish("t", 2).offset > 0


def test_a_forked_child_of_a_killed_server_holds_nobody_up_and_serves_later(tmp_path):
    with server_of(tmp_path) as server:
        with StreamingEngine.connect(tmp_path) as engine:
            engine.publish("t", "before")
            assert next_step(server) == "forked\n"
            server.kill()
            server.wait()
            engine.publish("t", "after")
            engine.publish("t", "later", delay="1h")
            assert len(engine.list_delayed("t")) == 2
        assert next_step(server) == "2\n"
    with StreamingEngine.connect(tmp_path) as engine:
        assert [message.payload for message in engine.history("t", 9)] == [
            "before",
            "after",
            "child",
        ]
