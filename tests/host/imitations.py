"""Makes a Python on Linux look like that of another system, before any other code runs in it.

An imitation takes away the calls that the system lacks, and supplies those that it has instead.
"""

import asyncio
import ctypes
import errno
import fcntl
import os
import resource
import select
import selectors
import signal
import socket
import struct
import sys
import time
import types
from pathlib import Path

SYNCS = "AEGIS_TEST_SYNCS"
"""The variable that names a file in which the imitation of macOS notes the kind of each sync."""
BOOT = "3F2A0C1E-0000-4000-8000-00000000B007"
F_FULLFSYNC, TCP_CONNECTION_INFO = 51, 0x106


def remove(module, names):
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)


def without_linux():
    remove(os, "fdatasync posix_fadvise posix_fallocate pwritev posix_spawn")
    remove(select, "epoll")
    remove(socket, "TCP_INFO TCP_USER_TIMEOUT SOCK_SEQPACKET")
    remove(time, "CLOCK_BOOTTIME")
    selectors.DefaultSelector = selectors.SelectSelector
    read_text = Path.read_text

    def without_proc(path, *arguments, **options):
        if str(path).startswith("/proc/"):
            raise FileNotFoundError(errno.ENOENT, "no /proc", str(path))
        return read_text(path, *arguments, **options)

    Path.read_text = without_proc


def c_library(make):
    load = ctypes.CDLL
    ctypes.CDLL = lambda name, *more, **how: make() if name is None else load(name, *more, **how)


def sysctlbyname(name, text, *_):
    text.value = BOOT.encode()
    return 0 if name == b"kern.bootsessionuuid" else -1


def macos():
    fsync, control, getsockopt = os.fsync, fcntl.fcntl, socket.socket.getsockopt
    getrlimit, setrlimit, tcp_info = resource.getrlimit, resource.setrlimit, socket.TCP_INFO
    without_linux()
    c_library(lambda: types.SimpleNamespace(sysctlbyname=sysctlbyname))

    def sync(kind, descriptor):
        with open(os.environ[SYNCS], "a") as syncs:
            syncs.write(f"{kind}\n")
        fsync(descriptor)

    def full_sync(descriptor, command, *more):
        if command == F_FULLFSYNC:
            return sync("full", descriptor)
        return control(descriptor, command, *more)

    def connection_info(handle, level, option, *size):
        if (level, option) != (socket.IPPROTO_TCP, TCP_CONNECTION_INFO):
            return getsockopt(handle, level, option, *size)
        (received,) = struct.unpack_from("=Q", getsockopt(handle, level, tcp_info, 136), 128)
        return struct.pack("=56x7Q", 0, 0, 0, 0, received, 0, 0)

    def set_limit(what, limits):
        if not 0 <= limits[0] <= 10_240:
            raise ValueError("current limit exceeds maximum limit")
        hard = getrlimit(what)[1]
        setrlimit(what, (min(limits[0], hard), hard))

    os.fsync = lambda descriptor: sync("cached", descriptor)
    fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, full_sync
    socket.TCP_CONNECTION_INFO, socket.socket.getsockopt = TCP_CONNECTION_INFO, connection_info
    set_limit(resource.RLIMIT_NOFILE, (256, None))
    resource.getrlimit = lambda what: (getrlimit(what)[0], resource.RLIM_INFINITY)
    resource.setrlimit = set_limit


class Proactor(asyncio.SelectorEventLoop):
    """Like the default loop of Windows, it can neither watch sockets nor handle signals."""

    def refuse(self, *_):
        raise NotImplementedError

    add_reader = add_writer = remove_reader = remove_writer = add_signal_handler = refuse


def locking(descriptor, _mode, _count):
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise PermissionError(errno.EACCES, "Permission denied") from None


def missing(_):
    raise AttributeError


def windows():
    # On Windows, these take other calls themselves.
    for name in ("multiprocessing.util", "psutil", "shutil", "subprocess", "tempfile", "zmq"):
        __import__(name)
    without_linux()
    c_library(lambda: len(None))  # a TypeError, as there
    remove(
        os,
        "O_CLOEXEC O_DIRECTORY WNOHANG chown fork geteuid getloadavg getpgid getuid killpg nice"
        " pread pwrite register_at_fork statvfs writev",
    )
    remove(select, "poll POLLIN POLLOUT")
    remove(signal, "SIGCHLD SIGCONT SIGHUP SIGKILL SIGPIPE SIGQUIT SIGSTOP")
    remove(time, "CLOCK_MONOTONIC_RAW CLOCK_REALTIME clock_gettime clock_gettime_ns")
    socket.socket.sendmsg = property(missing)
    sys.modules.update(dict.fromkeys(("fcntl", "grp", "pwd", "resource")))
    sys.modules["msvcrt"] = types.SimpleNamespace(locking=locking, LK_NBLCK=2)
    asyncio.new_event_loop = asyncio.events.new_event_loop = Proactor
