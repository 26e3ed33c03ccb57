"""The supervisor with real processes that stand in for shards."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest

from aegis_cluster.node.log import LOG_NAME, NodeLog
from aegis_cluster.node.processes import terminate
from aegis_cluster.node.supervisor import Supervisor
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(300)]


@contextmanager
def supervisor(
    directory: Path, *modes: str, ignoring: str = ""
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a supervisor.

    ignoring: the signal that its parent process has set to be ignored.
    """
    command = [sys.executable, "-m", "tests.node.fake_supervisor", str(directory), *modes]
    if ignoring:
        command = ["sh", "-c", f'trap "" {ignoring}; exec "$@"', "sh", *command]
    process = subprocess.Popen(command, start_new_session=True, cwd=ROOT)
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def log_of(directory: Path) -> str:
    file = directory / LOG_NAME
    return file.read_text() if file.exists() else ""


def shard_pids(directory: Path, mode: str) -> list[int]:
    """Return the pids of the fake shards, in the order in which they have logged their line."""
    return [int(pid) for pid in re.findall(rf"shard-\d: {mode} (\d+)", log_of(directory))]


def runs(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def wait_for_shards(directory: Path, mode: str, count: int) -> list[int]:
    wait_until(
        lambda: len(shard_pids(directory, mode)) >= count, f"{count} shards in {directory}", 20
    )
    return shard_pids(directory, mode)


def test_sigterm_hands_over_leaders_and_ends_all_shards(tmp_path: Path) -> None:
    with supervisor(tmp_path, "calm") as process:
        pids = wait_for_shards(tmp_path, "calm", 2)
        process.terminate()
        assert process.wait(20) == 0
    assert not any(runs(pid) for pid in pids)
    assert sorted(re.findall(r"asked (\d)", log_of(tmp_path))) == ["0", "1"]


def test_shards_ignore_a_ctrl_c_sent_to_the_whole_process_group(tmp_path: Path) -> None:
    with supervisor(tmp_path, "calm") as process:
        wait_for_shards(tmp_path, "calm", 2)
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(20) == 0
    assert "leaders hand over first" in log_of(tmp_path)
    assert "starts again" not in log_of(tmp_path)


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT])
def test_a_signal_that_was_ignored_at_the_start_stays_ignored(
    tmp_path: Path, number: signal.Signals
) -> None:
    """`nohup` ignores SIGHUP, and shells ignore SIGINT for background jobs."""
    with supervisor(tmp_path, "calm", ignoring=number.name.removeprefix("SIG")) as process:
        pids = wait_for_shards(tmp_path, "calm", 2)
        os.killpg(process.pid, number)
        os.kill(pids[0], signal.SIGKILL)
        wait_for_shards(tmp_path, "calm", 3)  # a node that ends would not restart a shard
        process.terminate()
        assert process.wait(20) == 0


def test_shards_ignore_sighup(tmp_path: Path) -> None:
    """A closed terminal sends it to the whole group, and the shards must still hand over their
    leaders."""
    with supervisor(tmp_path, "calm"):
        first, second = wait_for_shards(tmp_path, "calm", 2)
        os.kill(first, signal.SIGHUP)
        os.kill(second, signal.SIGKILL)
        wait_for_shards(tmp_path, "calm", 3)
        assert runs(first)


def test_a_second_request_to_stop_does_not_wait_for_leaders(tmp_path: Path) -> None:
    with supervisor(tmp_path, "calm", "never-aside") as process:
        wait_for_shards(tmp_path, "calm", 2)
        terminate(psutil.Process(process.pid), at_once=True)
        assert process.wait(60) == 0
    assert sorted(re.findall(r"asked (\d)", log_of(tmp_path))) == ["0", "1"]


def test_the_supervisor_restarts_a_killed_shard(tmp_path: Path) -> None:
    with supervisor(tmp_path, "calm"):
        first = wait_for_shards(tmp_path, "calm", 2)
        os.kill(first[0], signal.SIGKILL)
        after = wait_for_shards(tmp_path, "calm", 3)
        assert runs(after[2])
        assert runs(first[1])
    assert "was ended by signal 9" in log_of(tmp_path)


def test_shards_end_with_a_killed_supervisor(tmp_path: Path) -> None:
    with supervisor(tmp_path, "calm") as process:
        pids = wait_for_shards(tmp_path, "calm", 2)
        process.kill()
        process.wait()
        wait_until(lambda: not any(runs(pid) for pid in pids), "the shards end with it")


def test_invalid_settings_end_the_node_and_are_logged(tmp_path: Path) -> None:
    with supervisor(tmp_path, "3") as process:
        assert process.wait(20) == 3
    log = log_of(tmp_path)
    assert log.count("a port is taken") >= 1
    assert log.index("shard-") < log.index("a port is taken")


def test_a_shard_that_ignores_signals_is_killed(tmp_path: Path) -> None:
    with supervisor(tmp_path, "stubborn") as process:
        pids = wait_for_shards(tmp_path, "stubborn", 2)
        process.terminate()
        assert process.wait(20) == 0
    assert not any(runs(pid) for pid in pids)
    assert "it is killed" in log_of(tmp_path)


def test_a_node_can_be_stopped_at_once_while_a_shard_cannot_be_started(tmp_path: Path) -> None:
    """In this state there is no process that could be asked to hand over."""
    log = NodeLog(tmp_path)
    created = Supervisor(
        shards=1,
        command=lambda *_: [str(tmp_path / "no-such-program")],
        step_aside=lambda *_: None,
        log=log,
    )
    created.stop()
    created.stop()
    assert created.run()
    log.close()
    assert "shard 0 cannot be started" in log_of(tmp_path)
