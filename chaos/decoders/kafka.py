"""The decoders of Kafka's requests, and of the payloads within them."""

from __future__ import annotations

import struct
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.errors import ConfigError, PeerViolation, Refused, Unauthorized
from aegis_cluster.kafka import codec
from aegis_cluster.kafka.admin import config_values
from aegis_cluster.kafka.admin.topic_settings import DEFAULTS, write_rules
from aegis_cluster.kafka.connection import KafkaConnection
from aegis_cluster.kafka.errors import Refusal
from aegis_cluster.kafka.gateway import Peer
from aegis_cluster.kafka.groups import consumer_format
from aegis_cluster.kafka.groups.patterns import Pattern
from aegis_cluster.kafka.handlers import HANDLERS
from aegis_cluster.kafka.messages.records import (
    FetchPartition,
    FetchRequest,
    FetchTopic,
    PartitionProduceData,
    ProduceRequest,
    TopicProduceData,
)
from aegis_cluster.kafka.records import batch_checks
from aegis_cluster.kafka.records.repeated_fetch import RepeatedFetch
from aegis_cluster.kafka.security.sasl_mechanisms import Challenge, read_opening, read_plain
from aegis_cluster.logins.passwords import decoy
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.payload import decode_keys, decode_payloads
from chaos.decoders.inputs import Decoder, mixed, of_text, spoil
from chaos.decoders.kafka_messages import REQUESTS, random_message
from chaos.decoders.native import BATCHES, forged_batch

if TYPE_CHECKING:
    import random

OPENING: Final = b"n,a=ann,n=ann,r=abc,x=1"
PROOF: Final = b"c=bixhPWFubiw=,r=abcdef,p=" + b"A" * 43 + b"="
PATTERNS: Final = [rb"orders-(eu|us)\.[a-z0-9_]{1,3}.*", rb"(?i)^a+?[^\d]\b(?:x|)$"]
CONFIGS: Final = [b"compact, delete", b"-1", b"0.5e1", b"TRUE", b"0:1,2:3"]
WRITE: Final = ProduceRequest(
    None, -1, 1_000, [TopicProduceData("t", [PartitionProduceData(0, memoryview(BATCHES[0]))])]
)


def _request(message: Any, version: int) -> bytes:
    head = struct.pack(">hhih", message.api.key, version, 1, 1) + b"c"
    tags = codec.NO_TAGS if message.api.is_flexible(version) else b""
    return b"".join([head, tags, *codec.encode(message, version).chunks()])


def _forged_request(rng: random.Random) -> bytes:
    kind = rng.choice(REQUESTS)
    version = rng.choice(kind.api.versions)
    return spoil(rng, _request(random_message(kind, version, rng), version))


def _receive(data: bytes) -> None:
    connection = KafkaConnection(HANDLERS, Peer())
    connection.receive(struct.pack(">i", len(data)) + data)
    while (call := connection.next_call()) is not None:
        connection.answer(call, None)
        connection.take_output()


def _fetch_body(*runs: tuple[str, list[int]]) -> bytes:
    topics = [FetchTopic(name, [FetchPartition(number) for number in run]) for name, run in runs]
    return codec.NO_TAGS + bytes(codec.encode(FetchRequest(topics=topics), 12))


FETCHES: Final = [
    _fetch_body(("a", [0, 1, 2]), ("b", [0])),
    _fetch_body(("a", [1, 2]), ("b", [0]), ("a", [0])),
]


def _compare(data: bytes) -> None:
    """What passes for a repeated fetch can be decoded, and any fetch can be remembered."""
    is_repeat = RepeatedFetch(12, FETCHES[0], FetchRequest()).changes(12, data) is not None
    try:
        request = codec.decode(FetchRequest, 12, data, tags=True)
    except PeerViolation as error:
        if is_repeat:
            raise AssertionError("A broken fetch has passed for a repeat.") from error
        raise
    RepeatedFetch(12, data, request).changes(12, data)


def _accept(data: bytes) -> None:
    """Whatever the gateway accepts, our clients can read."""
    with suppress(Refused, Refusal):
        batch = batch_checks.check(data, write_rules(DEFAULTS), 9).batch
        _, _, keys, values, headers = zip(*decode_batch(batch), strict=True)
        decode_keys(keys, headers)
        decode_payloads(values, headers)


def _configure(text: str) -> None:
    for name in config_values.CONFIGS:
        with suppress(ConfigError):
            config_values.checked(name, text)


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
    "Kafka's repeated fetch": Decoder(_compare, (PeerViolation,), FETCHES),
    "Kafka's batch": Decoder(_accept, (), BATCHES, forged_batch),
    "Kafka's config": Decoder(of_text(_configure), (), CONFIGS, mixed(CONFIGS)),
    "Kafka's subscription": Decoder(
        consumer_format.topics_in, (), [consumer_format.subscription_of(["a", "b"])]
    ),
    "Kafka's assignment": Decoder(
        consumer_format.partitions_in, (), [consumer_format.assignment_of({"a": (0, 1)})]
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
