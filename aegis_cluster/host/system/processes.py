"""System calls for processes, forks and signals."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, BinaryIO, Final

from aegis_cluster.host.system import optional
from aegis_cluster.host.system.machine import steady_ns

if TYPE_CHECKING:
    import asyncio

    import psutil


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
    that forks in C may not notify it, like uWSGI. So each client calls this before it opens."""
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
    pid, status = os.waitpid(child, optional.required_for_nodes(os, "WNOHANG"))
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
    ask = optional.c_function("prctl")
    return ask is not None and bool(ask(_PR_SET_PDEATHSIG, int(SIGKILL), 0, 0, 0) == 0)


def raise_in_thread(thread: int, kind: type[BaseException]) -> None:
    """Raise an exception in another thread when it next runs Python code, if this Python can."""
    try:
        import ctypes

        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(kind))
    except ImportError, AttributeError:
        return


def group_of(pid: int) -> int:
    """The id of a process's group. Raises `ProcessLookupError`."""
    group: int = optional.required_for_nodes(os, "getpgid")(pid)
    return group


def session_of(pid: int) -> int | None:
    """The id of a process's session; None on a system without sessions. Raises `OSError`."""
    return os.getsid(pid) if hasattr(os, "getsid") else None


def signal_group(group: int, name: str) -> None:
    """Send the signal of this name to all processes of a group."""
    optional.required_for_nodes(os, "killpg")(group, optional.required_for_nodes(signal, name))


def kill_rest_of_group(group: int) -> None:
    """Kill the processes that a group still has; nothing on a system without groups."""
    if hasattr(os, "killpg"):
        with suppress(ProcessLookupError, PermissionError):
            signal_group(group, "SIGKILL")


def start_ticks(pid: int) -> int | None:
    """Clock ticks from the boot to the start of a process; None if they are not known."""
    fields = optional.kernel_text(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return int(fields[_TICKS_FIELD]) if len(fields) > _TICKS_FIELD else None


def age_s(process: psutil.Process) -> float:
    """The time since the start of a process. On Linux, psutil's may be off by a second."""
    ticks = start_ticks(process.pid)
    if ticks is None:
        return time.time() - process.create_time()
    return steady_ns() / 1e9 - ticks / os.sysconf("SC_CLK_TCK")


def lower_priority(steps: int) -> None:
    """Let other processes have the processor first, if the system can."""
    if hasattr(os, "nice"):
        os.nice(steps)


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
