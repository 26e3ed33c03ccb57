"""Sends the requests for which confluent-kafka has no call. aiokafka does TLS and the login."""

from __future__ import annotations

import ssl
import struct
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any, Final, Self, TypeVar

from aiokafka.client import AIOKafkaClient
from aiokafka.errors import (
    KafkaConnectionError,
    KafkaError,
    NodeNotReadyError,
    RequestTimedOutError,
)

from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.messages.base import KafkaRequest, Response
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest

R = TypeVar("R", bound=Response)

_CLIENT_ID: Final = b"aegis-import"
_OUTAGES: Final = (KafkaConnectionError, NodeNotReadyError, RequestTimedOutError, TimeoutError)


class _Adapted[R: Response]:
    """One of our typed requests, with the members that aiokafka uses of its own."""

    def __init__(self, request: KafkaRequest[R], version: int) -> None:
        self._request = request
        self.API_KEY = request.api.key
        self.API_VERSION = version
        self.RESPONSE_TYPE = self
        self._has_tags = request.api.is_flexible(version)

    def prepare(self, _versions: object) -> Self:
        return self

    def build_request_header(self, correlation_id: int, client_id: str) -> object:
        fields = self.API_KEY, self.API_VERSION, correlation_id, len(_CLIENT_ID)
        header = struct.pack(">hhih", *fields) + _CLIENT_ID + codec.NO_TAGS * self._has_tags
        return SimpleNamespace(encode=lambda: header)

    def encode(self) -> bytes:
        return b"".join(codec.encode(self._request, self.API_VERSION).chunks())

    def parse_response_header(self, response: IO[bytes]) -> object:
        return SimpleNamespace(correlation_id=int.from_bytes(response.read(4)))

    def decode(self, response: IO[bytes]) -> R:
        kind = self._request.response()
        return codec.decode(kind, self.API_VERSION, response.read(), tags=self._has_tags)


class Brokers:
    """Connections to the brokers of a Kafka cluster."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self.ids: list[int] = sorted(broker.nodeId for broker in client.cluster.brokers())

    async def ask(self, broker: int, request: KafkaRequest[R], version: int) -> R:
        response: R = await self._client.send(broker, _Adapted(request, version))
        return response

    async def speaks(self, broker: int, request: type[KafkaRequest[Any]], version: int) -> bool:
        known = (await self.ask(broker, ApiVersionsRequest(), 0)).api_keys
        return any(
            api.api_key == request.api.key and api.min_version <= version <= api.max_version
            for api in known
        )


@asynccontextmanager
async def brokers_at(
    address: str, settings: Mapping[str, str], what: str, remedy: str
) -> AsyncIterator[Brokers]:
    """Connect with librdkafka's settings. Raises `SourceError`, `SourceUnavailable`."""
    protocol = settings.get("security.protocol", "PLAINTEXT").upper()
    try:
        client = AIOKafkaClient(
            bootstrap_servers=address,
            security_protocol=protocol,
            ssl_context=_context(settings) if protocol.endswith("SSL") else None,
            sasl_mechanism=settings.get("sasl.mechanism", "PLAIN"),
            sasl_plain_username=settings.get("sasl.username"),
            sasl_plain_password=settings.get("sasl.password"),
        )
        try:
            await client.bootstrap()
            yield Brokers(client)
        finally:
            await client.close()
    except (KafkaError, OSError, ValueError, AssertionError) as error:
        kind = SourceUnavailable if isinstance(error, _OUTAGES) else SourceError
        raise kind(
            f"Cannot read {what} at {address}: {error}. Check its certificate and the login, or"
            f" {remedy}."
        ) from error


def _context(settings: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.create_default_context(
        cafile=settings.get("ssl.ca.location"), cadata=settings.get("ssl.ca.pem")
    )
    if settings.get("ssl.endpoint.identification.algorithm") == "none":
        context.check_hostname = False
    password = settings.get("ssl.key.password")
    if location := settings.get("ssl.certificate.location"):
        context.load_cert_chain(location, settings.get("ssl.key.location"), password)
    elif "ssl.key.pem" in settings:
        with tempfile.TemporaryDirectory() as directory:  # Python reads keys only from files
            path = Path(directory, "client.pem")
            path.write_text(settings["ssl.key.pem"] + settings.get("ssl.certificate.pem", ""))
            context.load_cert_chain(path, password=password)
    return context
