"""Finds out what serves at an address where the handshake with a node has failed."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from typing import Final

from aegis_cluster.network.plain_link import tcp_address

_GREETING_S: Final = 0.5
_ANSWER_S: Final = 2.0
_CORRELATION: Final = b"\r\n\r\n"  # so that a server which reads lines does not wait for more
_API_VERSIONS: Final = struct.pack(">ihh4sh", 10, 18, 0, _CORRELATION, 0)


def other_protocol(endpoint: str) -> str | None:
    """Say what an endpoint with an IP address listens for; None: it may be a node. This blocks."""
    if greeting := _answer(endpoint, b"", _GREETING_S):  # a node speaks first, and is asked no more
        return None if greeting.startswith(b"\xff") else "another protocol"
    if _answer(endpoint, _API_VERSIONS)[4:8] == _CORRELATION:
        return "Kafka clients"
    if _answer(endpoint, b"HEAD / HTTP/1.0\r\n\r\n").startswith(b"HTTP/"):
        return "HTTP clients"
    if _answer(endpoint, _tls_hello()).startswith((b"\x15\x03", b"\x16\x03")):
        return "TLS clients, such as those of Kafka or HTTPS"
    return None


def _answer(endpoint: str, question: bytes, wait_s: float = _ANSWER_S) -> bytes:
    family, address = tcp_address(endpoint)
    with suppress(OSError), socket.socket(family) as connection:
        connection.settimeout(wait_s)
        connection.connect(address)
        connection.sendall(question)
        with connection.makefile("rb") as incoming:
            return incoming.read(8)
    return b""


def _tls_hello() -> bytes:
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    return outgoing.read()
