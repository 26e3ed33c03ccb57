"""All calls that depend on the operating system, or on how Python was built.

The idea: each function asks whether a call exists, never which system this is. Builds of Python for
the same system differ, and a test can take any call away.

The rule it protects: a missing call has a substitute that keeps the same promise, or it leads to a
sentence that says what this system cannot do.
"""

from __future__ import annotations

import errno
import importlib
import os
import select
import signal
import socket
import stat
import struct
import sys
import threading
import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple

from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    import asyncio

    import psutil

    from aegis_cluster.host.socket_watcher import SocketWatcher

    Buffer = bytes | bytearray | memoryview


def _optional(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


_fcntl = _optional("fcntl")
_msvcrt = _optional("msvcrt")
_pwd = _optional("pwd")
_resource = _optional("resource")


@cache
def _c_function(name: str) -> Any:
    """A function of the C library; None if it is missing, or if Python cannot call C."""
    try:
        import ctypes

        return getattr(ctypes.CDLL(None), name, None)
    except (ImportError, OSError, TypeError):
        return None


def _text_of(path: str) -> str:
    """The content of a file of Linux's kernel; "" if there is none."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def _sysctl(name: str) -> str:
    """A text of macOS's kernel; "" if there is none."""
    ask = _c_function("sysctlbyname")
    if ask is None:
        return ""
    import ctypes

    text = ctypes.create_string_buffer(256)
    size = ctypes.c_size_t(len(text))
    failed = ask(name.encode(), text, ctypes.byref(size), None, ctypes.c_size_t(0))
    return "" if failed else text.value.decode(errors="replace")


def require_nodes() -> None:
    """Raise `ConfigError` on a system that can only run clients."""
    if _fcntl is None or not (hasattr(os, "pread") and hasattr(select, "poll")):
        raise _only_clients()


def _only_clients() -> ConfigError:
    return ConfigError(
        "Nodes, their files and `StreamingEngine.open` need Linux or macOS. Run a node there, or in"
        " WSL or Docker, and connect to it."
    )


def _of_nodes(module: object, name: str) -> Any:
    """A call that only nodes need, and that has no substitute. Raises `ConfigError`."""
    call = getattr(module, name, None)
    if call is None:
        raise _only_clients()
    return call


# ---- files

_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)
"""The errors of file systems on macOS that cannot flush their drive, such as those of a network."""
_SYNC_FILE_RANGE_WRITE: Final = 2
"""The flag that starts a write, without the flags that wait. They would take the report of an error
away from `sync_data`."""


def sync_file(descriptor: int) -> None:
    """Return once a file or directory survives a power loss. On macOS, `fsync` leaves the bytes in
    the drive's cache."""
    full_sync = getattr(_fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:
        try:
            _fcntl.fcntl(descriptor, full_sync)
            return
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise
    os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but a file's times and a smaller size need not be written."""
    if hasattr(os, "fdatasync") and not hasattr(_fcntl, "F_FULLFSYNC"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def start_sync(descriptor: int) -> None:
    """Let the disk begin with a file's written bytes, if the system takes such a hint."""
    begin = _c_function("sync_file_range")
    if begin is not None:
        begin(descriptor, _whole_file(), _whole_file(), _SYNC_FILE_RANGE_WRITE)


@cache
def _whole_file() -> object:
    import ctypes

    return ctypes.c_int64(0)


def open_directory(path: str | Path) -> int:
    """Return a descriptor with which a directory can be synced or locked."""
    return os.open(path, os.O_RDONLY | _of_nodes(os, "O_DIRECTORY"))


def read_at(descriptor: int, size: int, position: int) -> bytes:
    """Read up to `size` bytes. Several threads may use the descriptor."""
    data: bytes = _of_nodes(os, "pread")(descriptor, size, position)
    return data


def write_at(descriptor: int, buffers: Sequence[Buffer], position: int) -> int:
    """Write buffers one after the other. Returns the number of bytes, which may be too few."""
    if len(buffers) > 1 and hasattr(os, "pwritev"):
        return os.pwritev(descriptor, buffers, position)
    data = buffers[0] if len(buffers) == 1 else b"".join(buffers)
    written: int = _of_nodes(os, "pwrite")(descriptor, data, position)
    return written


def reserve_space(descriptor: int, start: int, end: int) -> bool:
    """Give a file space on the disk without writing it. Returns False if the system cannot."""
    if not hasattr(os, "posix_fallocate"):
        return False
    os.posix_fallocate(descriptor, start, end - start)
    return True


def forget_cached(descriptor: int, start: int, end: int) -> None:
    """Let a range of a file leave the page cache, if the system takes such a hint."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, start, end - start, os.POSIX_FADV_DONTNEED)


def anonymous_file() -> int:
    """Return the descriptor of a file without a name. On Linux it needs no writable directory."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("aegis")
    import tempfile

    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock a file until the descriptor is closed, or its process ends in any way. Returns False if
    another descriptor has the lock. Windows has no shared locks."""
    if _fcntl is not None:
        try:
            _fcntl.flock(
                descriptor, (_fcntl.LOCK_SH if shared else _fcntl.LOCK_EX) | _fcntl.LOCK_NB
            )
        except BlockingIOError:
            return False
        return True
    if _msvcrt is None:
        raise ConfigError("This Python cannot lock files: it has neither fcntl nor msvcrt.")
    try:
        _msvcrt.locking(descriptor, _msvcrt.LK_NBLCK, 1)
    except PermissionError:
        return False
    return True


def unlock(descriptor: int) -> None:
    _of_nodes(_fcntl, "flock")(descriptor, _of_nodes(_fcntl, "LOCK_UN"))


@contextmanager
def short_path(directory: str) -> Iterator[str]:
    """Yield another path of a directory, since that of a socket has at most 103 bytes."""
    descriptor = open_directory(directory)
    try:
        if os.path.isdir(path := f"/proc/self/fd/{descriptor}"):
            yield path
            return
        import tempfile

        with tempfile.TemporaryDirectory(prefix="aegis-", dir="/tmp") as folder:
            os.symlink(directory, f"{folder}/d")
            yield f"{folder}/d"
    finally:
        os.close(descriptor)


def drop_local_sockets(endings: tuple[str, ...]) -> None:
    """Let go of this process's Unix sockets at or to paths with these endings. Their numbers stay
    taken, so that their owners close nothing else."""
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):
            # With this flag, a default timeout does not make the socket non-blocking.
            handle = socket.socket(type=getattr(socket, "SOCK_NONBLOCK", -1), fileno=descriptor)
            try:
                if str(handle.getsockname() or handle.getpeername()).endswith(endings):
                    os.dup2(null, descriptor, inheritable=False)
            finally:
                handle.detach()
    os.close(null)


# ---- the limit of open files

_UNLIMITED_FILES: Final = 2**20
_MACOS_FILES_MAX: Final = 10_240
"""OPEN_MAX, which macOS always grants, though its hard limit is "unlimited"."""


def open_files() -> int | None:
    """The number of this process's descriptors; None if none is left to look with."""
    with suppress(OSError):
        if count := os.stat("/proc/self/fd").st_size:  # since Linux 6.2, without a list of all
            return count + 1
    try:
        return len(os.listdir("/dev/fd"))
    except OSError:
        return None


def open_files_limit() -> int:
    """The number of descriptors that this process may have now."""
    if _resource is None:
        return _UNLIMITED_FILES
    return _as_count(_resource.getrlimit(_resource.RLIMIT_NOFILE)[0])


def raise_open_files_limit(wanted: int | None = None) -> int:
    """Raise the limit to `wanted`, or as close to it as the system allows; None: as far as it goes.
    Returns the limit."""
    limit = open_files_limit()
    if _resource is None:
        return limit
    hard = _resource.getrlimit(_resource.RLIMIT_NOFILE)[1]
    asked = _as_count(hard) if wanted is None else min(wanted, _as_count(hard))
    while asked > limit:
        with suppress(OSError, ValueError):
            _resource.setrlimit(_resource.RLIMIT_NOFILE, (asked, hard))
            return asked
        asked = max(asked // 2, _MACOS_FILES_MAX) if asked > _MACOS_FILES_MAX else asked // 2
    return limit


def _as_count(limit: int) -> int:
    return _UNLIMITED_FILES if limit == _resource.RLIM_INFINITY else limit


# ---- the machine and its clocks

_TIMEX_BYTES: Final = 512
"""The structure `timex` needs 208 bytes."""
_TIME_ERROR: Final = 5
_MONOTONIC: Final[int | None] = getattr(
    time, "CLOCK_UPTIME_RAW", getattr(time, "CLOCK_MONOTONIC", None)
)
"""The first one is what Python uses on macOS."""


def steady_ns() -> int:
    """Nanoseconds of a clock that nobody can set, and that all processes of the machine share. It
    continues while the machine is suspended: on macOS the raw clock does, on Windows the monotonic
    one."""
    clock = getattr(time, "CLOCK_BOOTTIME", None) or getattr(time, "CLOCK_MONOTONIC_RAW", None)
    if clock is None or not hasattr(time, "clock_gettime_ns"):
        return time.monotonic_ns()
    return time.clock_gettime_ns(clock)


def monotonic_ns() -> int:
    """The clock of `time.monotonic_ns`, by a call that freezegun and its like leave alone. For
    our own threads in a program whose tests freeze the time."""
    if _MONOTONIC is None or not hasattr(time, "clock_gettime_ns"):
        return time.monotonic_ns()
    return time.clock_gettime_ns(_MONOTONIC)


def monotonic() -> float:
    """`monotonic_ns` in seconds."""
    return monotonic_ns() / 1e9


def boot_id() -> str:
    """An id that changes with each start of the machine; "" if the system has none."""
    return _text_of("/proc/sys/kernel/random/boot_id").strip() or _sysctl("kern.bootsessionuuid")


def is_clock_synchronised() -> bool:
    """Whether NTP is known to keep the time of day.

    adjtimex(2) returns TIME_ERROR until NTP has set the clock, and after anything else has set it.
    """
    ask = _c_function("adjtimex")
    if ask is None:
        return False
    import ctypes

    state: int = ask(ctypes.create_string_buffer(_TIMEX_BYTES))
    return 0 <= state < _TIME_ERROR


def processor_name() -> str:
    """The model of the machine's processor; "" if it is not known."""
    for line in _text_of("/proc/cpuinfo").splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return _sysctl("machdep.cpu.brand_string")


# ---- users


def user_id() -> str:
    """The user of this process, as a part of a file's name."""
    if hasattr(os, "getuid"):
        return str(os.getuid())
    return "".join(filter(str.isalnum, os.environ.get("USERNAME", ""))) or "user"


def has_file_modes() -> bool:
    """Whether a file's mode says who may read it. On Windows, every mode allows it to all."""
    return hasattr(os, "getuid")


def usable_processors() -> int:
    """The processors on which this process may run."""
    if sys.platform == "linux":
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def is_in_group(group: int) -> bool:
    """Whether this process belongs to a group. Only where `has_file_modes`."""
    return group == os.getegid() or group in os.getgroups()


def is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0


def effective_user() -> int:
    """The number of the user who owns the files that this process creates."""
    return os.geteuid() if hasattr(os, "geteuid") else 0


def user_name(user: int) -> str:
    """The name of a user, or its number if it has none."""
    with suppress(KeyError, AttributeError):
        return str(_pwd.getpwuid(user).pw_name)
    return str(user)


def give_entry(folder: str, name: str, like: os.stat_result | None = None) -> None:
    """Give root's entry of a folder to the owner of `like`, by default that of the folder. No link
    can make it give away a file that is elsewhere. Raises `OSError`."""
    descriptor = open_directory(folder)
    try:
        owner = like or os.fstat(descriptor)
        if not owner.st_uid or owner.st_mode & stat.S_ISVTX:  # such a folder is everybody's
            return
        entry = os.lstat(name, dir_fd=descriptor)
        if not entry.st_uid and (entry.st_nlink == 1 or stat.S_ISDIR(entry.st_mode)):
            os.chown(name, owner.st_uid, owner.st_gid, dir_fd=descriptor, follow_symlinks=False)
    finally:
        os.close(descriptor)


def give_to(user: str, path: Path) -> None:
    """Make a user the owner of a file. Only root can."""
    entry = _of_nodes(_pwd, "getpwnam")(user)
    os.chown(path, entry.pw_uid, entry.pw_gid)


# ---- processes and signals

SIGKILL: Final[signal.Signals] = getattr(signal, "SIGKILL", signal.SIGTERM)
SIGQUIT: Final[signal.Signals] = getattr(signal, "SIGQUIT", signal.SIGTERM)
CAN_FORK: Final = hasattr(os, "fork")
_PR_SET_PDEATHSIG: Final = 1
_TICKS_FIELD: Final = 22 - 3
"""The index of `starttime` in /proc/PID/stat, counted from the third field."""


def signals(*names: str) -> tuple[signal.Signals, ...]:
    """The signals of these names that the system has."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


def on_signal(loop: asyncio.AbstractEventLoop, number: int, handler: Callable[[], object]) -> None:
    """Let a signal call `handler` in the event loop of the main thread, until that is closed."""

    def pass_on(*_: object) -> None:
        if loop.is_closed():
            signal.signal(number, before)
            signal.raise_signal(number)
        else:
            loop.call_soon_threadsafe(handler)

    try:
        loop.add_signal_handler(number, handler)
    except NotImplementedError:
        before = signal.signal(number, pass_on)


_real_pid: Final = os.getpid
"""The simulator replaces `os.getpid`, and its processes are no forks."""


class _Forks:
    steps: Final[list[Callable[[], object]]] = []
    """The first steps of a forked process."""
    process = _real_pid()
    """The process that has last done that."""
    announced = _real_pid()
    """The last process of which Python knows."""


def after_fork(in_child: Callable[[], object]) -> None:
    """Have a function called in every process that is forked from this one; see `notice_fork`."""
    _Forks.steps.append(in_child)


def notice_fork() -> None:
    """Call the functions of `after_fork`, if that is due. Python does so at a fork, but a server
    that forks in C may not notify it, like uWSGI. So each engine calls this before it opens."""
    if _Forks.process != _real_pid():
        _Forks.process = _real_pid()
        with ExitStack() as steps:  # one that fails leaves out no other
            for step in reversed(_Forks.steps):
                steps.callback(step)


def is_forked_in_c() -> bool:
    """Whether this process was forked without Python's knowledge, which then takes the threads of
    the parent for alive."""
    return _Forks.announced != _real_pid()


def _forked() -> None:
    _Forks.announced = _real_pid()
    notice_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)


def start_detached(
    command: Sequence[str],
    output: BinaryIO,
    heeds: Sequence[int],
    env: dict[str, str] | None = None,
) -> int:
    """Start a program in a session of its own, so that it survives this terminal. Returns its id.

    heeds: signals that it must not ignore, even if this process does, as under `nohup`.
    """
    import subprocess

    ignored = [number for number in heeds if signal.getsignal(number) is signal.SIG_IGN]

    def heed() -> None:
        for number in ignored:
            signal.signal(number, signal.SIG_DFL)

    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        env=env,
        start_new_session=True,
        preexec_fn=heed if ignored else None,
    )
    process.returncode = 0  # or the object would wait for the process, and warn that it runs
    return process.pid


def leave_parent() -> None:
    """End this process, and go on in a copy that is nobody's child, if the system can fork."""
    if CAN_FORK and os.fork():
        os._exit(0)


def exit_code(child: int) -> int | None:
    """The exit code of a process that this one has started; None while it runs."""
    pid, status = os.waitpid(child, _of_nodes(os, "WNOHANG"))
    return os.waitstatus_to_exitcode(status) if pid else None


def end_now(code: int) -> None:
    """End this process with what it has printed, and without waiting for its other threads."""
    with suppress(OSError, ValueError, RuntimeError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code)


def is_init() -> bool:
    """Whether this is the first process of a container, which inherits all orphans there."""
    return os.getpid() == 1 and hasattr(os, "waitid")


def reap_children(but: Container[int]) -> None:
    """Remove the children that have ended, up to the first whose exit code another thread reads."""
    with suppress(ChildProcessError):
        while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if ended.si_pid in but:
                return
            os.waitpid(ended.si_pid, 0)


def has_terminal() -> bool:
    """Whether this process has a controlling terminal that is not closed."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | getattr(os, "O_NONBLOCK", 0)))
    except OSError:
        return False
    return True


def kill_me_with_parent() -> bool:
    """Let the kernel kill this process when the thread ends that has started it. Returns False if
    the system cannot."""
    ask = _c_function("prctl")
    return ask is not None and bool(ask(_PR_SET_PDEATHSIG, int(SIGKILL), 0, 0, 0) == 0)


def raise_in_thread(thread: int, kind: type[BaseException]) -> None:
    """Raise an exception in another thread when it next runs Python code, if this Python can."""
    try:
        import ctypes

        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(kind))
    except (ImportError, AttributeError):
        return


def group_of(pid: int) -> int:
    """The id of a process's group. Raises `ProcessLookupError`."""
    group: int = _of_nodes(os, "getpgid")(pid)
    return group


def session_of(pid: int) -> int | None:
    """The id of a process's session; None on a system without sessions. Raises `OSError`."""
    return os.getsid(pid) if hasattr(os, "getsid") else None


def signal_group(group: int, name: str) -> None:
    """Send the signal of this name to all processes of a group."""
    _of_nodes(os, "killpg")(group, _of_nodes(signal, name))


def kill_rest_of_group(group: int) -> None:
    """Kill the processes that a group still has; nothing on a system without groups."""
    if hasattr(os, "killpg"):
        with suppress(ProcessLookupError, PermissionError):
            signal_group(group, "SIGKILL")


def start_ticks(pid: int) -> int | None:
    """Clock ticks from the boot to the start of a process; None if they are not known."""
    fields = _text_of(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return int(fields[_TICKS_FIELD]) if len(fields) > _TICKS_FIELD else None


def age_s(process: psutil.Process) -> float:
    """The time since the start of a process. On Linux, psutil's may be off by a second."""
    ticks = start_ticks(process.pid)
    if ticks is None:
        return time.time() - process.create_time()
    return steady_ns() / 1e9 - ticks / os.sysconf("SC_CLK_TCK")


def be_nice(steps: int) -> None:
    """Let other processes have the processor first, if the system can."""
    if hasattr(os, "nice"):
        os.nice(steps)


# ---- sockets

READABLE: Final[int] = getattr(select, "POLLIN", 1)
WRITABLE: Final[int] = getattr(select, "POLLOUT", 4)
CONNECTING: Final = (0, errno.EINPROGRESS, errno.EWOULDBLOCK)
"""The codes that `connect_ex` returns for a connection that is being opened. The last one is
Windows's."""
_JOINED_BYTES_MAX: Final = 256 * 1024
_TCP_INFO: Final = struct.Struct("=52xI72xQ")
"""`tcpi_last_data_recv` and, since Linux 4.1, `tcpi_bytes_received` (linux/tcp.h)."""
_TCP_CONNECTION_INFO: Final = struct.Struct("=88xQ16x")
"""`tcpi_rxbytes` of macOS (netinet/tcp.h)."""


def new_poll() -> Any:
    """A `select.poll`, for a few descriptors."""
    return _of_nodes(select, "poll")()


def new_large_poll() -> tuple[Any, int]:
    """A poll whose cost does not grow with idle descriptors, if the system has one, and the
    milliseconds in one unit of its timeouts."""
    return (select.epoll(), 1_000) if hasattr(select, "epoll") else (new_poll(), 1)


def is_readable(source: Any, wait_s: float = 0.0) -> bool:
    """Whether a socket, or an object with its `fileno`, has input or has ended within this time."""
    if not hasattr(select, "poll"):  # `select` refuses descriptors from 1,024 on, but on Windows
        return bool(select.select([source], [], [], wait_s)[0])
    poll = select.poll()
    poll.register(source, READABLE)
    return bool(poll.poll(wait_s * 1_000))


def has_hung_up(source: Any) -> bool:
    """Whether the other end has closed a socket, even if its last bytes are still unread."""
    if not hasattr(select, "poll"):
        return False
    hung_up = getattr(select, "POLLRDHUP", 0) | select.POLLHUP  # macOS has only the second
    poll = select.poll()
    poll.register(source, READABLE | hung_up)
    return any(events & hung_up for _, events in poll.poll(0))


def has_ended(transport: asyncio.BaseTransport, handle: socket.socket | None) -> bool:
    """Whether either end has closed the connection of this socket. After a pause of the process,
    the kernel knows that before the event loop does."""
    if transport.is_closing():
        return True
    return handle is not None and (handle.fileno() < 0 or has_hung_up(handle))


def watch(
    loop: asyncio.AbstractEventLoop, descriptor: int, readable: Callable[[], object]
) -> SocketWatcher:
    """Call `readable` in an event loop whenever a socket is. Returns what watches the socket: the
    loop, unless it cannot, like the default one of Windows."""
    try:
        loop.add_reader(descriptor, readable)
    except NotImplementedError:
        from aegis_cluster.host.socket_watcher import watcher_beside

        watcher = watcher_beside(loop)
        watcher.add_reader(descriptor, readable)
        return watcher
    return loop


def tune_connection(handle: socket.socket, stall_ms: int) -> None:
    """Let a TCP connection send at once, and break if the other end accepts nothing for `stall_ms`,
    as far as the system can."""
    with suppress(OSError):  # macOS refuses options once the other end has refused or left
        handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        handle.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, stall_ms)


def probe_connection(handle: socket.socket, stall_ms: int) -> None:
    """Like `tune_connection`, but let it break as soon while it only waits for an answer."""
    tune_connection(handle, stall_ms)
    idle = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
    step_s = max(1, stall_ms // 5_000)
    for name, value in (idle, 2 * step_s), ("TCP_KEEPINTVL", step_s), ("TCP_KEEPCNT", 3):
        with suppress(OSError, AttributeError):
            handle.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def limit_unsent(handle: socket.socket, size: int) -> None:
    """Let about so many bytes wait in a TCP connection. Where the system can distinguish them,
    those in flight do not count: a distant reader needs many."""
    with suppress(OSError):  # the other end has left
        if hasattr(socket, "TCP_NOTSENT_LOWAT"):
            handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, size)
        else:
            handle.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size)


def send_parts(handle: socket.socket, parts: Sequence[Buffer]) -> int:
    """Send parts one after the other, in one call. Returns the number of bytes that were taken."""
    if hasattr(handle, "sendmsg"):
        return handle.sendmsg(parts)
    return handle.send(_first_bytes(parts))


def write_parts(descriptor: int, parts: Sequence[Buffer]) -> int:
    """Send parts as `send_parts` does, on a socket that belongs to another object."""
    written: int = _of_nodes(os, "writev")(descriptor, parts)
    return written


def _first_bytes(parts: Sequence[Buffer]) -> bytes:
    """Join only as much as a socket may take, or a long queue would be copied again and again."""
    joined = []
    free_bytes = _JOINED_BYTES_MAX
    for part in parts:
        joined.append(memoryview(part)[:free_bytes])
        free_bytes -= len(joined[-1])
        if not free_bytes:
            break
    return b"".join(joined)


class TcpCounts(NamedTuple):
    received: int
    """The number of received bytes."""
    silent_ms: int | None
    """Milliseconds since the last of them; None: the system does not report it."""


def counts_tcp_bytes() -> bool:
    """Whether the system has `tcp_counts`."""
    return hasattr(socket, "TCP_CONNECTION_INFO") or _has_tcp_info()


def _has_tcp_info() -> bool:
    """Other systems have an option of this name with another structure."""
    return hasattr(socket, "TCP_INFO") and sys.platform == "linux"


def tcp_counts(handle: socket.socket) -> TcpCounts | None:
    """Return the kernel's counters of a connection; None if the kernel counts no bytes. Raises
    `OSError`."""
    of_macos = getattr(socket, "TCP_CONNECTION_INFO", None)
    if of_macos is not None:
        info = handle.getsockopt(socket.IPPROTO_TCP, of_macos, _TCP_CONNECTION_INFO.size)
        if len(info) == _TCP_CONNECTION_INFO.size:
            return TcpCounts(_TCP_CONNECTION_INFO.unpack(info)[0], None)
    elif _has_tcp_info():
        info = handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        if len(info) == _TCP_INFO.size:
            silent_ms, received = _TCP_INFO.unpack(info)
            return TcpCounts(received, silent_ms)
    return None


@contextmanager
def cpu_time_limit(seconds: float) -> Iterator[None]:
    """Raise `TimeoutError` in this block, also within a regular expression. It needs a signal, so
    there is no limit in other threads than the main one."""
    if not hasattr(signal, "SIGVTALRM") or threading.current_thread() != threading.main_thread():
        yield
        return

    def interrupt(*_: object) -> None:
        raise TimeoutError(f"it takes more than {seconds:g} s to check")

    before = signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)


def signal_main_thread(number: int) -> None:
    """Send a signal to this process, so that it also ends a wait of the main thread."""
    ident = threading.main_thread().ident
    if hasattr(signal, "pthread_kill") and ident is not None:
        signal.pthread_kill(ident, number)
    else:
        signal.raise_signal(number)
