"""A process is recognised by its number, its creation time and its command line together."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import psutil
import pytest

from aegis_cluster.errors import Misuse, Unauthorized
from aegis_cluster.host import children
from aegis_cluster.node.directory.run_file import read_run_file, running_process, write_run_file
from aegis_cluster.node.processes import (
    ProcessIdentity,
    find,
    is_alive,
    kill,
    process_identity,
    terminate,
    wait_for_end,
)
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

PARENT_OF_ONE = """
import subprocess, sys, time
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
print(child.pid, flush=True)
time.sleep(60)
"""


@contextmanager
def parent_of_one(*, own_group: bool = True) -> Iterator[tuple[ProcessIdentity, psutil.Process]]:
    """Start a process with one child, both asleep, and return the mark of the first and the
    child."""
    process = subprocess.Popen(
        [sys.executable, "-c", PARENT_OF_ONE, "the-marker"],
        stdout=subprocess.PIPE,
        start_new_session=own_group,
    )
    assert process.stdout is not None
    with process.stdout as lines:
        child = psutil.Process(int(lines.readline()))
    try:
        yield process_identity(process.pid, "the-marker"), child
    finally:
        process.kill()
        process.wait()
        if child.is_running():
            child.kill()


def test_the_mark_of_this_process_matches_it() -> None:
    mark = process_identity(os.getpid(), sys.argv[0])
    assert mark.pid == os.getpid()
    assert is_alive(mark) == (sys.argv[0] in psutil.Process().cmdline())


@pytest.mark.parametrize(
    "change",
    [{"ticks": 5}, {"created": 1_000.0, "ticks": None}, {"marker": "another"}, {"pid": 2**22 - 1}],
    ids=["ticks", "created", "marker", "pid"],
)
def test_a_mark_with_one_difference_matches_no_process(change: dict[str, object]) -> None:
    with parent_of_one() as (mark, child):
        stranger = mark._replace(**change)  # type: ignore[arg-type]
        assert is_alive(mark)
        assert not is_alive(stranger)
        assert not kill(stranger, 1_000)
        assert is_alive(mark)
        assert child.is_running()


def test_kill_returns_after_the_whole_process_group_has_ended() -> None:
    with parent_of_one() as (mark, child):
        assert kill(mark, 10_000)
        assert not is_alive(mark)
        assert not child.is_running() or child.status() == psutil.STATUS_ZOMBIE
        assert not kill(mark, 1_000)


def test_a_process_has_not_ended_before_its_last_thread() -> None:
    """That thread holds the ports of a killed node, which `up` needs next."""
    program = (
        "import ctypes, sys, threading; threading.Thread(target=sys.stdin.read).start();"
        " ctypes.CDLL(None).pthread_exit(0)"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE) as started:
        process = psutil.Process(started.pid)
        wait_until(lambda: process.status() == psutil.STATUS_ZOMBIE, "its first thread ends")
        assert wait_for_end([process], 0) == [process]
        started.kill()
        assert wait_for_end([process], 100_000) == []


def test_kill_spares_the_other_processes_of_a_shared_group() -> None:
    with parent_of_one(own_group=False) as (mark, child):
        assert kill(mark, 50)
        assert not is_alive(mark)
        assert child.is_running()  # a real shard would have ended with its parent


def test_a_terminated_process_can_be_waited_for() -> None:
    with parent_of_one() as (mark, _child):
        process = find(mark)
        assert process is not None
        assert wait_for_end([process], 0) == [process]
        terminate(process)
        assert wait_for_end([process], 10_000) == []
        assert not is_alive(mark)
        terminate(process)


def test_a_process_without_a_command_line_is_checked_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A process that is just being started may have none for a moment, and must still be
    recognised."""
    real = psutil.Process.cmdline
    early: Iterator[list[str]] = iter([[], []])
    with parent_of_one() as (mark, _child), monkeypatch.context() as patched:
        patched.setattr(psutil.Process, "cmdline", lambda process: next(early, real(process)))
        assert is_alive(mark)


def test_a_process_of_another_user_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    with parent_of_one() as (mark, _child), monkeypatch.context() as patched:
        process = find(mark)
        assert process is not None
        patched.setattr(os, "killpg", refuse)
        patched.setattr(os, "kill", refuse)
        with pytest.raises(Unauthorized, match=f"Process {mark.pid} belongs to another user"):
            kill(mark, 0)
        with pytest.raises(Unauthorized, match=f"Process {mark.pid} belongs to another user"):
            terminate(process)


def test_a_process_refuses_to_kill_itself() -> None:
    mark = process_identity(os.getpid(), psutil.Process().cmdline()[0])
    with pytest.raises(Misuse):
        kill(mark, 0)


def test_files_in_the_working_directory_do_not_replace_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "queue.py").write_text("raise SystemExit('mine')")
    monkeypatch.chdir(tmp_path)
    subprocess.run(children.python_command("aegis_cluster.node.log"), check=True, timeout=30)


def test_the_run_file_survives_simultaneous_writes_of_a_node_and_its_starter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace, mark = Path.replace, process_identity(os.getpid(), "the-marker")

    def slowly(file: Path, target: Path) -> None:
        monkeypatch.setattr(Path, "replace", replace)
        write_run_file(tmp_path, mark, boot_id="")
        replace(file, target)

    monkeypatch.setattr(Path, "replace", slowly)
    write_run_file(tmp_path, mark, boot_id="mine")
    found = read_run_file(tmp_path)
    assert found is not None
    assert found.boot_id == "mine"
    assert len(list(tmp_path.iterdir())) == 1


def test_a_process_is_recognised_after_the_clock_was_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `cluster down` would find no node, and `up` would start a second one."""
    with parent_of_one() as (mark, _):
        write_run_file(tmp_path, mark, boot_id="")
        before = psutil.Process(mark.pid).create_time()
        boot_time = psutil.boot_time()
        monkeypatch.setattr("psutil._pslinux.boot_time", lambda: boot_time + 10)
        assert psutil.Process(mark.pid).create_time() == pytest.approx(before + 10)
        assert running_process(tmp_path) == mark


def test_a_run_file_of_release_0_1_0_is_read(tmp_path: Path) -> None:
    with parent_of_one() as (mark, _):
        write_run_file(tmp_path, mark, boot_id="")
        file = tmp_path / "node.run"
        content = json.loads(file.read_text())
        del content["ticks"]
        file.write_text(json.dumps(content))
        found = running_process(tmp_path)
        assert found is not None
        assert found == mark._replace(ticks=None)
