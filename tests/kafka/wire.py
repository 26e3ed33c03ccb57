"""A tiny blocking client, which sends any declared request in any version."""

from __future__ import annotations

import socket
import struct

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.messages.groups import OffsetFetchRequest
from aegis_cluster.kafka.messages.transactions import InitProducerIdRequest
from tests.waiting import wait_until


def framed(request, version=None, correlation=0, client_id="wire") -> bytes:
    """Return a request as it is sent; version: None for the newest."""
    api, name = request.api, client_id.encode()
    version = request.newest_version if version is None else version
    header = struct.pack(">hhih", api.key, version, correlation, len(name)) + name
    tags = codec.NO_TAGS if api.is_flexible(version) else b""
    body = header + tags + b"".join(codec.encode(request, version).pieces())
    return struct.pack(">i", len(body)) + body


def response_in(body: bytes, request, version=None):
    """Return the response in what follows the size."""
    version = request.newest_version if version is None else version
    tags = request.api.is_flexible(version) and not isinstance(request, ApiVersionsRequest)
    return codec.decode(request.response(), version, body, 4, tags=tags)


class Wire:
    """One connection to "host:port"."""

    def __init__(self, address: str, client_id: str = "wire", timeout_s: float = 60) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout_s)
        self._incoming = self.socket.makefile("rb")
        self._client_id = client_id
        self.wait_until = wait_until

    def write(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self, count: int) -> bytes:
        """Return so many bytes, or fewer at the end of the connection."""
        return self._incoming.read(count)

    def send(self, request, version=None) -> None:
        self.write(framed(request, version, client_id=self._client_id))

    def receive(self, request, version=None):
        """Return the next response. Raises `ConnectionError` if the broker has closed."""
        size = self.read(4)
        if len(size) < 4:
            raise ConnectionResetError("The broker has closed the connection.")
        return response_in(self.read(int.from_bytes(size, "big")), request, version)

    def ask(self, request, version=None):
        self.send(request, version)
        return self.receive(request, version)

    def close(self) -> None:
        self._incoming.close()
        self.socket.close()

    def __enter__(self) -> Wire:
        return self

    def __exit__(self, *_) -> None:
        self.close()


def await_coordinators(address: str, connect=Wire) -> None:
    """Wait for the coordinators of a new broker, which are only made when they are first needed."""
    with connect(address) as wire:
        for request in (InitProducerIdRequest("first", 60_000), OffsetFetchRequest("first", None)):
            ask_until(wire, request, lambda answer: not answer.error_code, 4)


def ask_until(wire: Wire, request, is_final, version=None):
    """Return the first final response. A busy broker may tell its client to ask again."""
    responses = []

    def has_come() -> bool:
        responses.append(wire.ask(request, version))
        return is_final(responses[-1])

    wire.wait_until(has_come, f"a final response to {type(request).__name__}")
    return responses[-1]
