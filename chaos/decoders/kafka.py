"""The decoders of Kafka's requests, and of the payloads within them."""

from __future__ import annotations

import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import PeerViolation, Unauthorized
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.connection import Connection
from aegis_cluster.kafka.gateway import Peer
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.groups.patterns import Pattern
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.login_dialogues import Challenge, read_opening, read_plain
from aegis_cluster.kafka.messages.records import (
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from aegis_cluster.security.passwords import decoy
from chaos.decoders.inputs import Decoder, mixed, of_text, spoil
from chaos.decoders.kafka_messages import REQUESTS, random_message
from chaos.decoders.native import BATCHES

if TYPE_CHECKING:
    import random

OPENING: Final = b"n,a=ann,n=ann,r=abc,x=1"
PROOF: Final = b"c=bixhPWFubiw=,r=abcdef,p=" + b"A" * 43 + b"="
PATTERNS: Final = [rb"orders-(eu|us)\.[a-z0-9_]{1,3}.*", rb"(?i)^a+?[^\d]\b(?:x|)$"]
WRITE: Final = ProduceRequest(
    None, -1, 1_000, [TopicProduceData("t", [PartitionProduceData(0, memoryview(BATCHES[0]))])]
)


def _request(message: Any, version: int) -> bytes:
    head = struct.pack(">hhih", message.api.key, version, 1, 1) + b"c"
    tags = codec.NO_TAGS if message.api.is_flexible(version) else b""
    return b"".join([head, tags, *codec.encode(message, version).pieces()])


def _forged_request(rng: random.Random) -> bytes:
    kind = rng.choice(REQUESTS)
    version = rng.choice(kind.api.versions)
    return spoil(rng, _request(random_message(kind, version, rng), version))


def _receive(data: bytes) -> None:
    connection = Connection(HANDLERS, Peer())
    connection.receive(struct.pack(">i", len(data)) + data)
    while (call := connection.next_call()) is not None:
        connection.answer(call, None)
        connection.take_output()


def _prove(data: bytes) -> None:
    challenge = Challenge(read_opening(OPENING), decoy("SCRAM-SHA-256", "ann", b""), b"def")
    with suppress(Unauthorized):  # a decoy has no password
        challenge.check(data)


DECODERS: Final = {
    "Kafka's request": Decoder(
        _receive,
        (PeerViolation,),
        [_request(WRITE, version) for version in (3, 9)],
        _forged_request,
    ),
    "Kafka's subscription": Decoder(
        consumer_format.topics_in, (), [consumer_format.subscription_of(["a", "b"])]
    ),
    "Kafka's assignment": Decoder(
        consumer_format.places_in, (), [consumer_format.assignment_of({"a": (0, 1)})]
    ),
    "pattern of topics": Decoder(
        of_text(lambda text: Pattern(text).matches("orders-eu.a1")),
        (ValueError,),
        PATTERNS,
        mixed(PATTERNS),
    ),
    "PLAIN": Decoder(read_plain, (Unauthorized,), [b"ann\0ann\0secret"]),
    "opening of SCRAM": Decoder(read_opening, (Unauthorized,), [OPENING], mixed([OPENING])),
    "proof of SCRAM": Decoder(_prove, (), [PROOF], mixed([PROOF])),
}
