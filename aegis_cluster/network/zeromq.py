"""Creates the ZeroMQ sockets of this package, with the settings that all of them share.

The rule it protects: a connection can always hand over what it reads. Otherwise libzmq 4.3.5 stops
its input, and if the connection then breaks, the next heartbeat aborts the process (`!_io_error` in
`stream_engine_base.cpp`). Handing over fails if the pipe to the socket is full or has ended:
- It is full at RCVHWM, so there is none; `flood_guard` limits the memory.
- ROUTER_HANDOVER ends it when another connection has the same routing id, so that is never set.
- Closing the socket ends it, so the connections are ended first (`closing`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import zmq
import zmq.backend

from aegis_cluster.config import host_of
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import KIB, LINKS_PER_CLIENT_MAX
from aegis_cluster.network import tcp_info
from aegis_cluster.network.link_limits import HANDSHAKE_MS, HEARTBEAT_MS, STALL_MS
from aegis_cluster.security.key_owner import CLIENTS_DOMAIN

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.security.keys import NodeKeys
    from aegis_cluster.wire.protocol import WireBuffer

FRAME_MS: Final = 60_000 if tcp_info.HAS_TCP_INFO else 1_200
"""libzmq's heartbeat timeout, which limits the time to receive one frame; see
`tcp_info.PeerLiveness`."""
FRAMING_BYTES: Final = 64
"""The bytes that CURVE adds to a frame. libzmq counts them as part of it."""
COPY_BYTES: Final = 64 * KIB
"""Smaller parts are cheaper to copy than to track."""
_HIGH_WATER_MESSAGES: Final = 1_000
_NO_KEYS_DOMAIN: Final = b"no keys"
_SOCKETS_PER_LINK: Final = 3
"""Each link has its own socket and both ends of its monitor."""

# These are plain numbers, because combining enum flags takes longer than sending a part.
NOW: Final = int(zmq.DONTWAIT)
MORE: Final = int(zmq.DONTWAIT) | int(zmq.SNDMORE)
_EVENTS: Final = int(zmq.EVENTS)
_POLLIN: Final = int(zmq.POLLIN)
_SEND: Final[Any] = zmq.backend.Socket.send
"""`Socket.send` without its wrapper in Python, which only serves other kinds of sockets."""
_RECEIVE: Final[Any] = zmq.backend.Socket.recv
_GET: Final[Any] = zmq.backend.Socket.get


def new_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Create a context with capacity for all links. The default limit of libzmq is 1,023
    sockets."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    context.set(zmq.MAX_SOCKETS, _SOCKETS_PER_LINK * LINKS_PER_CLIENT_MAX)
    return context


def new_socket(
    context: zmq.Context[zmq.Socket[bytes]],
    kind: int,
    endpoint: str,
    part_bytes_max: int,
    heartbeat_ms: int = HEARTBEAT_MS,
) -> zmq.Socket[bytes]:
    """Create a socket with all limits, to be bound or connected to this endpoint."""
    socket = context.socket(kind)
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.MAXMSGSIZE, part_bytes_max + FRAMING_BYTES),
        (zmq.SNDHWM, _HIGH_WATER_MESSAGES),
        # Connections within a process can't break, so a message limit is safe.
        (zmq.RCVHWM, _HIGH_WATER_MESSAGES if endpoint.startswith("inproc://") else 0),
        (zmq.HEARTBEAT_IVL, heartbeat_ms),
        (zmq.HEARTBEAT_TIMEOUT, FRAME_MS),
        (zmq.HANDSHAKE_IVL, HANDSHAKE_MS),
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_MAXRT, STALL_MS),
        (zmq.IPV6, int(":" in (host_of(endpoint) or ""))),
    ):
        socket.set(option, value)
    # Without a domain, libzmq takes the bytes of any other protocol for ZMTP 1.0, which has no
    # greeting. A domain alone asks for no authentication.
    socket.set(zmq.ZAP_DOMAIN, _NO_KEYS_DOMAIN)
    return socket


def new_listener(
    context: zmq.Context[zmq.Socket[bytes]],
    endpoint: str,
    part_bytes_max: int,
    keys: NodeKeys | None,
    domain: str,
    *,
    stall_ms: int = STALL_MS,
    heartbeat_ms: int = HEARTBEAT_MS,
) -> zmq.Socket[bytes]:
    """Create a ROUTER for this endpoint. Start its monitor before `bind`, because a connection
    that is accepted earlier is never reported.

    keys: accept only connections whose key the `Authenticator` accepts for this domain; None:
        accept all connections, without encryption.

    A connection with the routing id of another one is never read, even after that has closed.
    """
    socket = new_socket(context, zmq.ROUTER, endpoint, part_bytes_max, heartbeat_ms)
    socket.set(zmq.ROUTER_MANDATORY, 1)
    socket.set(zmq.TCP_MAXRT, stall_ms)
    if keys is not None:
        socket.set(zmq.CURVE_SERVER, 1)
        key_pair = keys.for_clients if domain == CLIENTS_DOMAIN else keys.own
        socket.set(zmq.CURVE_SECRETKEY, key_pair.secret.encode())
        socket.set(zmq.ZAP_DOMAIN, domain.encode())
        # Without this option, ZeroMQ accepts every connection while no handler answers.
        socket.set(zmq.ZAP_ENFORCE_DOMAIN, 1)
    return socket


def bind(socket: zmq.Socket[bytes], endpoint: str) -> None:
    """Let a listener accept connections. Raises `ConfigError` if the address cannot be bound."""
    try:
        socket.bind(endpoint)
    except zmq.ZMQError as error:
        raise ConfigError(
            f"The address {endpoint} cannot be bound: {error}. Is another cluster running on these"
            " ports? Choose another base_port.",
            endpoint=endpoint,
        ) from error


def send_parts(
    socket: zmq.Socket[bytes], parts: Sequence[WireBuffer | zmq.Frame], *, copy: bool = True
) -> None:
    """Send a message without waiting. Raises `zmq.Again`, `zmq.ZMQError`.

    copy: False: large parts are lent, and pyzmq wakes a thread when each was sent.
    """
    for part in parts[:-1]:
        _SEND(socket, part, MORE, copy)
    _SEND(socket, parts[-1], NOW, copy)


def receive_frames(socket: zmq.Socket[bytes]) -> list[zmq.Frame]:
    """Return the frames of the next message, or [] if there is none now."""
    try:
        frame = _RECEIVE(socket, NOW, False)
    except zmq.Again:
        return []
    frames = [frame]
    while frame.more:  # a message arrives whole
        frame = _RECEIVE(socket, NOW, False)
        frames.append(frame)
    return frames


def parts_of(frames: Sequence[zmq.Frame], copied_bytes: float = COPY_BYTES) -> list[WireBuffer]:
    """Return the contents of frames, as copies if they are smaller than `copied_bytes`."""
    return [frame.bytes if len(frame) < copied_bytes else frame.buffer for frame in frames]


def has_input(socket: zmq.Socket[bytes]) -> bool:
    """Whether a message can be received now. This is faster than a failed attempt."""
    return bool(_GET(socket, _EVENTS) & _POLLIN)
