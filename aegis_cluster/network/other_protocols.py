"""Finds out what serves at an address where the handshake with a node has failed."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import Final, NamedTuple

from aegis_cluster.config import host_of

_GREETING_S: Final = 0.5
_ANSWER_S: Final = 2.0
_CORRELATION: Final = b"\r\n\r\n"  # so that a server which reads lines does not wait for more
_API_VERSIONS: Final = struct.pack(">ihh4sh", 10, 18, 0, _CORRELATION, 0)
_ZMTP_3: Final = b"\xff" + bytes(8) + b"\x7f\x03"
"""The start of ZeroMQ's greeting (RFC 23), after which the other end names its mechanism."""
_MECHANISM: Final = slice(12, 17)
_HAS_KEYS: Final = {b"CURVE": True, b"NULL\0": False}


class Server(NamedTuple):
    other_protocol: str | None = None
    """What it listens for; None: it may be a node."""
    has_keys: bool | None = None
    """Whether the node encrypts its links; None: that is not known."""


def examine(endpoint: str) -> Server:
    """Ask what serves at an endpoint with an IP address. This blocks.

    A failed handshake does not tell whether only one end has keys: libzmq may close the connection
    before it has sent the name of its mechanism.
    """
    greeting = _answer(endpoint, b"", _GREETING_S)
    answer = greeting or _answer(endpoint, _API_VERSIONS)
    if answer.startswith(_ZMTP_3[:1]):
        mechanism = _answer(endpoint, _ZMTP_3, size=_MECHANISM.stop)[_MECHANISM]
        return Server(has_keys=_HAS_KEYS.get(mechanism))
    if greeting:
        return Server("another protocol")
    if answer[4:8] == _CORRELATION:
        return Server("Kafka clients")
    if _answer(endpoint, b"HEAD / HTTP/1.0\r\n\r\n").startswith(b"HTTP/"):
        return Server("HTTP clients")
    if _answer(endpoint, _tls_hello()).startswith((b"\x15\x03", b"\x16\x03")):
        return Server("TLS clients, such as those of Kafka or HTTPS")
    return Server("another protocol" if answer else None)  # its greeting may have been late


def _answer(endpoint: str, question: bytes, wait_s: float = _ANSWER_S, size: int = 8) -> bytes:
    host, port = host_of(endpoint) or "", int(endpoint.rpartition(":")[2])
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), socket.socket(family) as connection:
        connection.settimeout(wait_s)
        connection.connect((host, port))
        connection.sendall(question)
        with connection.makefile("rb") as incoming:
            return incoming.read(size)
    return b""


def _tls_hello() -> bytes:
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()
