"""Without any one call of the system, each function keeps its promise or says what is missing."""

import ast
import asyncio
import errno
import os
import resource
import signal
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import psutil  # noqa: F401 - it needs the calls that the tests take away
import pytest

from aegis_cluster import sync
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.host.system import optional
from aegis_cluster.network import tcp_info
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from tests.host import imitations
from tests.test_architecture import system_names
from tests.waiting import WAIT_MAX_S, wait_until

SOURCE = ast.parse("".join(path.read_text() for path in Path(system.__file__).parent.glob("*.py")))


def asked_for(*functions):
    """The arguments with which the package calls these functions, as text."""
    calls = (node for node in ast.walk(SOURCE) if isinstance(node, ast.Call))
    return [
        [
            getattr(argument, "id", None) or getattr(argument, "value", None)
            for argument in call.args
        ]
        for call in calls
        if ast.unparse(call.func) in functions
    ]


ALWAYS = {"os.fsync", "os.waitpid", "os.waitstatus_to_exitcode", "sys.platform"}
"""Every system has these, though they mean different things."""
WITH_ANOTHER = {"os.POSIX_FADV_DONTNEED", "os.chown"}
"""These exist wherever the call does that is asked for before."""
NAMES = sorted(
    {name for name in system_names(SOURCE) if name.partition(".")[0] in sys.modules and "." in name}
    - ALWAYS
    - WITH_ANOTHER
    | {
        f"{on}.{name}"
        for on, name in asked_for("optional.required_for_nodes")
        if on in sys.modules and name != "name"
    }
    | {f"module {name}" for (name,) in asked_for("_optional")}
    | {"module ctypes", "/proc"}
)
ONLY_NODES_NEED = {
    "module fcntl", "os.O_DIRECTORY", "os.WNOHANG", "os.getpgid", "os.killpg", "os.pread",
    "os.pwrite", "select.poll",
}  # fmt: skip


def take_away(name, patch):
    if name == "module ctypes":
        patch.setattr(optional, "c_function", lambda _: None)
    elif name.startswith("module "):
        patch.setattr(optional, name.split()[1], None)
        patch.setattr(optional, "msvcrt", SimpleNamespace(locking=imitations.locking, LK_NBLCK=2))
    elif name == "/proc":
        patch.setattr(optional, "kernel_text", lambda _: "")
    else:
        module, _, attribute = name.partition(".")
        patch.delattr(sys.modules[module], attribute, raising=False)


@pytest.fixture
def ends():
    """Both ends of a TCP connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        near, far = socket.create_connection(server.getsockname()), server.accept()[0]
    with near, far:
        far.settimeout(WAIT_MAX_S)
        yield near, far


def use_what_clients_need(path, near, far):
    with path.open("wb") as file, path.open("rb") as other:
        system.sync_data(file.fileno())
        system.sync_file(file.fileno())
        assert system.try_lock(file.fileno())
        assert not system.try_lock(other.fileno(), shared=True)
    system.probe_connection(near, 10_000)
    system.limit_unsent(near, 65_536)
    assert not system.is_readable(far)
    near.sendall(b"abc")
    assert system.is_readable(far, WAIT_MAX_S)
    assert far.recv(9) == b"abc"
    counts = system.tcp_counts(far)
    assert counts.received == 3 if system.counts_tcp_bytes() else counts is None
    assert 0 < system.steady_ns() <= system.steady_ns()
    assert system.user_id().isalnum()
    assert system.raise_open_files_limit(1) == system.open_files_limit() > 1
    assert signal.SIGTERM in system.signals("SIGTERM", "SIGHUP")
    system.after_fork(int)
    system.lower_priority(0)
    for ask in (
        system.boot_id,
        system.is_clock_synchronised,
        system.processor_name,
        system.is_root,
    ):
        assert ask() == ask()


def use_what_nodes_need(path, near, far):
    system.require_nodes()
    os.close(system.open_directory(path.parent))
    with path.open("r+b") as file:
        descriptor = file.fileno()
        assert system.write_at(descriptor, [b"ab", b"c"], 1) == 3
        assert system.write_at(descriptor, [b"d"], 4) == 1
        size = 9 if system.reserve_space(descriptor, 5, 9) else 5
        system.start_sync(descriptor)
        system.forget_cached(descriptor, 0, size)
        assert system.read_at(descriptor, 99, 0) == b"\0abcd".ljust(size, b"\0")
        child = system.start_detached(["sleep", "600"], file, heeds=())
    try:
        assert system.group_of(child) == child
        assert system.start_ticks(child) == system.start_ticks(child)
        assert system.exit_code(child) is None
        system.signal_group(child, "SIGTERM")
    finally:
        os.kill(child, signal.SIGTERM)
        os.waitpid(child, 0)
    poll, unit_ms = system.new_large_poll()
    near.sendall(b"ab")
    poll.register(far, system.READABLE)
    assert poll.poll(WAIT_MAX_S * 1_000 / unit_ms) == [(far.fileno(), system.READABLE)]
    system.new_poll()


@pytest.mark.parametrize("name", NAMES)
def test_each_call_can_be_taken_away(name, tmp_path, ends):
    with pytest.MonkeyPatch.context() as patch, ExitStack() as expected:
        take_away(name, patch)
        use_what_clients_need(tmp_path / "file", *ends)
        if name in ONLY_NODES_NEED:
            expected.enter_context(pytest.raises(ConfigError, match="need Linux or macOS"))
        use_what_nodes_need(tmp_path / "file", *ends)


def test_the_calls_are_found():
    assert {"os.fdatasync", "socket.TCP_INFO", "module resource"} | ONLY_NODES_NEED < set(NAMES)


@pytest.mark.slow
def test_an_embedded_engine_needs_none_of_the_calls_that_have_a_substitute(tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        for name in set(NAMES) - ONLY_NODES_NEED - {"select.epoll"}:  # asyncio has chosen that
            take_away(name, patch)
        patch.setattr(os, "process_cpu_count", os.cpu_count)  # as without `sched_getaffinity`
        for count in (1, 2):
            with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
                engine.create_topic("t", exist_ok=True)
                engine.publish("t", b"kept")
                assert [message.payload for message in engine.history("t", 9)] == [b"kept"] * count


# ---- what other systems have instead


@pytest.mark.parametrize("sync_it", [system.sync_data, system.sync_file])
@pytest.mark.parametrize(
    ("code", "calls"),
    [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, ["full", "raised"])],
    ids=["a drive", "a network share", "a broken drive"],
)
def test_macos_flushes_the_drive_and_hides_no_failure(sync_it, code, calls, monkeypatch):
    attempts = []

    def control(_descriptor, _command):
        attempts.append("full")
        if code:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(optional, "fcntl", SimpleNamespace(F_FULLFSYNC=51, fcntl=control))
    monkeypatch.setattr(os, "fsync", lambda _: attempts.append("fsync"))
    try:
        sync_it(0)
    except OSError:
        attempts.append("raised")
    assert attempts == calls


@pytest.mark.parametrize(("granted", "limit"), [(10_240, 10_240), (70_000, 65_536), (0, 256)])
def test_an_unlimited_number_of_files_is_asked_for_in_steps(granted, limit, monkeypatch):
    def set_limit(_what, limits):
        if not 0 <= limits[0] <= granted:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    assert system.raise_open_files_limit() == limit


def test_silence_is_measured_where_the_kernel_only_counts_bytes(ends, monkeypatch):
    now, received = 100.0, 5
    monkeypatch.setattr(tcp_info, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(system, "tcp_counts", lambda _: system.TcpCounts(received, None))
    pulse = tcp_info.PeerLiveness(ends[0].fileno())
    assert pulse.left_ms(1_000) == 1_000
    now, received = 105.0, 6
    assert pulse.left_ms(1_000) == 1_000
    now = 105.75
    assert pulse.left_ms(1_000) == 250
    now = 106.0
    assert pulse.left_ms(1_000) == 0


@pytest.mark.parametrize(("boot", "checkpoint"), [("a boot", 7), ("", 0)])
def test_unsynced_state_is_only_trusted_within_a_known_boot(
    boot, checkpoint, tmp_path, monkeypatch
):
    monkeypatch.setattr(system, "boot_id", lambda: boot)
    store = SqliteStore(tmp_path / "state", "changelog")
    store.commit(7, 0)
    store.close()
    monkeypatch.setattr("aegis_cluster.stream.stores.sqlite_store._THIS_RUN", "of the next process")
    store = SqliteStore(tmp_path / "state", "changelog")
    assert store.checkpoint == checkpoint
    store.close()


def test_a_program_that_is_started_heeds_the_signals_that_we_ignore(tmp_path):
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with (tmp_path / "output").open("wb") as output:
            child = system.start_detached(["sleep", "600"], output, heeds=[signal.SIGHUP])
    finally:
        signal.signal(signal.SIGHUP, before)
    os.kill(child, signal.SIGHUP)
    os.kill(child, signal.SIGTERM)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGHUP


def test_a_thread_watches_sockets_for_a_loop_that_cannot(ends):
    near, far = ends

    async def test():
        loop, heard = asyncio.get_running_loop(), asyncio.Queue()
        watcher = system.watch(loop, far.fileno(), lambda: heard.put_nowait(far.recv(1)))
        assert system.watch(loop, near.fileno(), int) is watcher is not loop
        near.send(b"ab")
        assert [await heard.get(), await heard.get()] == [b"a", b"b"]
        for end in ends:
            watcher.remove_reader(end.fileno())
        return watcher

    with asyncio.Runner(loop_factory=imitations.Proactor) as runner:
        watcher = runner.run(asyncio.wait_for(test(), WAIT_MAX_S))
        wait_until(lambda: watcher._wakeup is None, "the thread has ended")


@pytest.mark.parametrize("can_detect", [True, False])
def test_little_waits_for_a_reader_that_takes_nothing(ends, monkeypatch, can_detect):
    if not can_detect:
        take_away("socket.TCP_NOTSENT_LOWAT", monkeypatch)
    (near, far), taken = ends, 0
    far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
    system.limit_unsent(near, 65_536)
    near.setblocking(False)
    with suppress(BlockingIOError):
        while True:
            taken += near.send(bytes(8_192))
    assert 65_536 <= taken < 2**20
