"""Reads a Kafka cluster's quotas through aiokafka, because confluent-kafka has no call for it."""

from __future__ import annotations

import ssl
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from aiokafka.client import AIOKafkaClient
from aiokafka.errors import KafkaError
from aiokafka.protocol import admin

from aegis_cluster.errors import SourceError
from aegis_cluster.wire.messages.quotas import DEFAULT, Direction, Entity, QuotaChange

_DIRECTIONS: Final = {"producer_byte_rate": Direction.WRITE, "consumer_byte_rate": Direction.READ}


async def read_quotas(
    address: str, settings: Mapping[str, str]
) -> tuple[list[QuotaChange], list[str]]:
    """See `Source.quotas`.

    settings: librdkafka's.
    """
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
            request = getattr(admin, "DescribeClientQuotasRequest", None)
            request = request if callable(request) else admin.DescribeClientQuotasRequest_v0
            reply = await client.send(client.get_random_node(), request([], False))
        finally:
            await client.close()
    except (KafkaError, OSError, ValueError, AssertionError) as error:
        raise SourceError(
            f"Cannot read the quotas at {address}: {error}. Check its certificate and the login, or"
            " set them by `aegis quota set`."
        ) from error
    if reply.error_code:
        raise SourceError(f"Cannot read the quotas at {address}: {reply.error_message}")
    return _converted(reply.entries or ())


def _converted(entries: Any) -> tuple[list[QuotaChange], list[str]]:
    changes, remarks = [], []
    for parts, values in entries:
        names = {kind: DEFAULT if name is None else name for kind, name in parts}
        for key, rate in values:
            if key in _DIRECTIONS and names.keys() <= {"user", "client-id"} and rate >= 1:
                entity = Entity(names.get("user"), names.get("client-id"))
                changes.append(QuotaChange(entity, _DIRECTIONS[key], min(int(rate), 2**62)))
            else:
                who = ", ".join(f"{kind} {name or '(default)'}" for kind, name in parts)
                remarks.append(f"The quota {key} of {who} has no equal here.")
    return changes, remarks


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
