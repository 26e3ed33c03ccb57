"""Ends the connections of a ZeroMQ socket before the socket is closed.

Otherwise a bug of libzmq 4.3.5 can abort the process; see `zeromq`.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import zmq
from zmq.utils.monitor import recv_monitor_message

from aegis_cluster.host import system
from aegis_cluster.network.tcp_info import HAS_TCP_INFO, TcpConnection
from aegis_cluster.network.zeromq import has_input

if TYPE_CHECKING:
    from collections.abc import Mapping

END_S: Final = 0.1
"""The longest wait for libzmq's thread, which usually needs some microseconds."""


def follow(connections: dict[int, TcpConnection], event: int, descriptor: int) -> None:
    """Apply an event of a monitor to the open connections of its socket."""
    if event == zmq.EVENT_DISCONNECTED:
        connections.pop(descriptor, None)
    elif HAS_TCP_INFO and event in (zmq.EVENT_CONNECTED, zmq.EVENT_ACCEPTED):
        with suppress(OSError):  # it is closed already
            connections[descriptor] = TcpConnection(descriptor)


def end_connections(monitor: zmq.Socket[bytes], known: Mapping[int, TcpConnection]) -> None:
    """Return when libzmq has let go of all connections of a monitor's socket.

    known: those that were open at the last event that was read. Only their input is ended, so that
        the messages that were sent last still leave.
    """
    connections = dict(known)
    deadline = system.monotonic() + END_S
    ending: set[TcpConnection] = set()
    while True:
        # First, because the descriptor of a closed connection may belong to another one by now.
        while has_input(monitor):
            news = recv_monitor_message(monitor)
            follow(connections, news["event"], news["value"])
        left_s = deadline - system.monotonic()
        if not connections or left_s <= 0:
            return
        for connection in set(connections.values()) - ending:
            connection.shut(only_input=True)
            ending.add(connection)
        monitor.poll(math.ceil(left_s * 1_000))
