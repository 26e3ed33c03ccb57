"""A tiny blocking client, which sends any declared request in any version."""

from __future__ import annotations

import socket
import struct
from typing import TYPE_CHECKING, Any, Self, TypeVar

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.base import Response
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest

if TYPE_CHECKING:
    from aegis_cluster.kafka.messages.base import KafkaRequest

R = TypeVar("R", bound=Response)


def framed(
    request: KafkaRequest[Any],
    version: int | None = None,
    correlation: int = 0,
    client_id: str = "wire",
) -> bytes:
    """Return a request as it is sent; version: None for the newest."""
    api, name = request.api, client_id.encode()
    version = request.newest_version if version is None else version
    header = struct.pack(">hhih", api.key, version, correlation, len(name)) + name
    tags = codec.NO_TAGS if api.is_flexible(version) else b""
    output: Any = codec.encode(request, version)
    chunks = getattr(output, "chunks", None) or output.pieces  # releases up to 0.5 run this too
    body = header + tags + b"".join(chunks())
    return struct.pack(">i", len(body)) + body


def response_in[R: Response](
    body: bytes, request: KafkaRequest[R], version: int | None = None
) -> R:
    """Return the response in what follows the size."""
    version = request.newest_version if version is None else version
    tags = request.api.is_flexible(version) and not isinstance(request, ApiVersionsRequest)
    return codec.decode(request.response(), version, body, 4, tags=tags)


class Wire:
    """One connection to "host:port"."""

    def __init__(self, address: str, client_id: str = "wire", timeout_s: float = 60) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host.strip("[]"), int(port)), timeout_s)
        self._incoming = self.socket.makefile("rb")
        self._client_id = client_id

    def write(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self, count: int) -> bytes:
        """Return so many bytes, or fewer at the end of the connection."""
        return self._incoming.read(count)

    def send(self, request: KafkaRequest[Any], version: int | None = None) -> None:
        self.write(framed(request, version, client_id=self._client_id))

    def receive(self, request: KafkaRequest[R], version: int | None = None) -> R:
        """Return the next response. Raises `ConnectionError` if the broker has closed."""
        size = self.read(4)
        if len(size) < 4:
            raise ConnectionResetError("The broker has closed the connection.")
        return response_in(self.read(int.from_bytes(size, "big")), request, version)

    def ask(self, request: KafkaRequest[R], version: int | None = None) -> R:
        self.send(request, version)
        return self.receive(request, version)

    def close(self) -> None:
        self._incoming.close()
        self.socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
