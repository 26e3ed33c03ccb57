"""System calls for sockets: polling, TCP options, gathered writes and the kernel's counters."""

from __future__ import annotations

import select
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.host.system import optional

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.host.socket_watcher import SocketWatcher


READABLE: Final[int] = getattr(select, "POLLIN", 1)
WRITABLE: Final[int] = getattr(select, "POLLOUT", 4)
_TCP_INFO: Final = struct.Struct("=52xI72xQ")
"""`tcpi_last_data_recv` and, since Linux 4.1, `tcpi_bytes_received` (linux/tcp.h)."""
_TCP_CONNECTION_INFO: Final = struct.Struct("=88xQ16x")
"""`tcpi_rxbytes` of macOS (netinet/tcp.h)."""


def new_poll() -> Any:
    """A `select.poll`, for a few descriptors."""
    return optional.required_for_nodes(select, "poll")()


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


def probe_connection(handle: socket.socket, stall_ms: int) -> None:
    """Let a TCP connection send at once, and break if the other end accepts or answers nothing for
    `stall_ms`, as far as the system can."""
    with suppress(OSError):  # macOS refuses options once the other end has refused or left
        handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        handle.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_USER_TIMEOUT"):
            handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, stall_ms)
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


BINDS_BESIDE_LISTENERS = sys.platform != "linux"
"""macOS binds 127.0.0.1:9092 beside the same user's *:9092, and then takes its local clients."""


def has_other_listener(host: str, port: int) -> bool:
    """Whether a program listens at an address of this machine, which could still be bound."""
    if not (BINDS_BESIDE_LISTENERS and port):
        return False
    hosts = {"": ["127.0.0.1"], "0.0.0.0": ["127.0.0.1"], "::": ["::1", "127.0.0.1"]}
    for local in hosts.get(host, [host]):
        # Binding the client's end keeps this from reaching any other machine.
        with (
            suppress(OSError),
            socket.create_connection((local, port), 0.2, source_address=(local, 0)) as probe,
        ):
            if probe.getsockname() != probe.getpeername():
                return True
    return False
