"""Checks a client's batch as Kafka's brokers do, and repairs what they repair.

The idea: a batch that is right goes on as it came. One that Kafka would take although some client
could not read it, or would read it wrongly, is packed again.

The rule it protects: whatever is acknowledged can be read by every client, ours too.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import limits
from aegis_cluster.errors import CorruptRecord, InvalidBatch, MessageTooLarge
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.wire.batch import body_of, check_client_batch, with_header
from aegis_cluster.wire.codec import codec
from aegis_cluster.wire.compression import (
    CODEC_NONE,
    CODEC_OF_NAME,
    DECOMPRESSED_BYTES_MAX,
    has_usual_framing,
)
from aegis_cluster.wire.crc import crc32c
from aegis_cluster.wire.layout import (
    BATCH_HEADER_BYTES,
    BATCH_UNCOVERED_BYTES,
    CODEC_MASK,
    CONTROL_BIT,
    MAGIC,
    TRANSACTIONAL_BIT,
    batch_header,
)
from aegis_cluster.wire.payload import without_wrong_headers
from aegis_cluster.wire.records import NO_TIMESTAMP, KeyPlace
from aegis_cluster.wire.rewrite import packed_again

if TYPE_CHECKING:
    from aegis_cluster.kafka.admin.topic_settings import WriteRules
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.layout import BatchHeader
    from aegis_cluster.wire.protocol import WireBuffer
    from aegis_cluster.wire.records import Summary

    Target = tuple[TopicInfo, int]

NAMED_MAX: Final = 1_000
"""The most records that a refusal names as its reason (KIP-467)."""
_FIRST_WITH_ZSTD: Final = 7
_ATTRIBUTES: Final = CODEC_MASK | TRANSACTIONAL_BIT | CONTROL_BIT
_TIME_MAX: Final = 2**63 - 1
_SETTINGS: Final = {
    "murmur2": "Set partitioner=murmur2_random in librdkafka, or use Java's default partitioner",
    "crc32": "Set partitioner=consistent_random in librdkafka, or one of CRC-32 in other clients",
    "fnv1a": "Set partitioner=fnv1a_random in librdkafka, or use Sarama's default partitioner",
}


class Checked(NamedTuple):
    """A batch as it is to be stored.

    unpacked: its bytes without compression.
    """

    batch: WireBuffer
    header: BatchHeader
    unpacked: int


class BadRecords(Refusal):
    """A batch is refused for some of its records.

    reasons: by their positions in it.
    """

    def __init__(self, code: ErrorCode, reasons: dict[int, str]) -> None:
        super().__init__(code, next(iter(reasons.values())))
        self.reasons = reasons


class MisplacedKey(BadRecords):
    """A client has another partitioner than the topic."""


def check(
    batch: WireBuffer, rules: WriteRules, version: int, target: Target | None = None
) -> Checked:
    """Return the batch to store. Raises `InvalidBatch`, `MessageTooLarge`, `Refusal`.

    version: of the request.
    target: its topic and partition, for the check of its keys.
    """
    if len(batch) > rules.batch_bytes_max:
        raise MessageTooLarge(
            f"A batch has {len(batch)} bytes; max.message.bytes of its topic allows"
            f" {rules.batch_bytes_max}."
        )
    batch, header = _with_checked_header(batch)
    if header.codec == CODEC_OF_NAME["zstd"] and version < _FIRST_WITH_ZSTD:
        why = f"zstd needs version {_FIRST_WITH_ZSTD} of the request."
        raise Refusal(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, why)
    body = _unpacked(header, batch)
    if target is not None and rules.partitioner:
        records = _validated_in(target, rules.partitioner, header, body)
    else:
        records = _validated(header, body, None)
    _check_rules(header, body, records, rules)
    # Usual records have the offset deltas 0, 1, 2, … and the length -1 for null.
    is_usual = records.is_usual and (
        header.codec == CODEC_NONE
        or has_usual_framing(header.codec, memoryview(batch)[BATCH_HEADER_BYTES:], len(body))
    )
    if not is_usual or records.has_reserved_headers:
        columns = codec.read_columns(header, body)
        headers = list(map(without_wrong_headers, columns.values, columns.headers, strict=False))
        if not is_usual or headers != columns.headers:
            batch = packed_again(header, columns, headers)
            header = batch_header(batch)
    latest_ms = max(records.latest_ms, NO_TIMESTAMP)
    if header.max_timestamp != latest_ms:  # Sarama leaves it at -1
        batch = with_header(batch, header._replace(max_timestamp=latest_ms))
        header = batch_header(batch)
    return Checked(batch, header, BATCH_HEADER_BYTES + len(body))


def _with_checked_header(batch: WireBuffer) -> tuple[WireBuffer, BatchHeader]:
    if len(batch) < BATCH_HEADER_BYTES:
        raise InvalidBatch(f"{len(batch)} bytes are too short for a batch.")
    header = batch_header(batch)
    most = limits.KAFKA_BATCH_RECORDS_MAX
    plain = header
    if header.attributes & ~_ATTRIBUTES:  # Kafka ignores or clears the others
        plain = plain._replace(attributes=header.attributes & _ATTRIBUTES)
    # It ignores epoch and sequence without a producer id, and some clients send 0 there.
    if header.producer_id < 0 and (header.producer_epoch, header.base_sequence) != (-1, -1):
        plain = plain._replace(producer_id=-1, producer_epoch=-1, base_sequence=-1)
    try:
        if header.count > most and header.count == header.last_offset_delta + 1:
            # Java's producer answers this code by splitting the batch.
            raise MessageTooLarge(f"A batch has {header.count} records; {most} are possible.")
        if header.base_offset:
            raise InvalidBatch(f"A client's batch begins at offset {header.base_offset}, not 0.")
        if plain is not header and not _is_damaged(batch, header):
            batch = with_header(batch, plain)
        return batch, check_client_batch(batch)
    except InvalidBatch as error:
        if _is_damaged(batch, header):
            raise Refusal(ErrorCode.CORRUPT_MESSAGE, str(error)) from error
        raise


def _is_damaged(batch: WireBuffer, header: BatchHeader) -> bool:
    """Whether this is one batch that fails its checksum."""
    is_whole = header.magic == MAGIC and header.size == len(batch)
    return is_whole and crc32c(memoryview(batch)[BATCH_UNCOVERED_BYTES:]) != header.crc


def _unpacked(header: BatchHeader, batch: WireBuffer) -> memoryview:
    try:
        return body_of(header, batch, DECOMPRESSED_BYTES_MAX)
    except CorruptRecord as error:
        if "at_most" in error.details:
            raise MessageTooLarge(
                f"A batch has more than {DECOMPRESSED_BYTES_MAX} bytes without its compression."
            ) from error
        raise InvalidBatch(f"A batch cannot be read: {error}.") from error


def _validated_in(
    target: Target, partitioner: str, header: BatchHeader, body: memoryview
) -> Summary:
    """Raise `MisplacedKey` unless the topic's partitioner puts all keys into this partition."""
    topic, partition = target
    place = KeyPlace(partitioner, len(topic.partitions), partition)
    records = _validated(header, body, place)
    if records.misplaced < 0:
        return records
    # The client may know of a growth later than this gateway, or earlier.
    for count in filter(None, [*topic.partition_counts[:-1], topic.growth.target]):
        if _validated(header, body, place._replace(partitions=count)).misplaced < 0:
            return records
    why = (
        f"Topic {topic.name} places keys by {partitioner}, and this producer puts a key into"
        f" another partition, which breaks its order. {_SETTINGS[partitioner]}, and name no"
        f" partition. Or allow it: `aegis topic alter {topic.name} --key-check off`."
    )
    raise MisplacedKey(ErrorCode.INVALID_RECORD, {records.misplaced: why})


def _validated(header: BatchHeader, body: memoryview, place: KeyPlace | None) -> Summary:
    try:
        records = codec.validate(header, body, place)
    except ValueError as error:
        raise InvalidBatch(str(error)) from error
    earliest = records.earliest_ms
    latest = records.latest_ms
    if max(latest, -earliest, latest - earliest) > _TIME_MAX:
        raise InvalidBatch("The timestamps of a batch do not fit 64 bits.")
    return records


def _check_rules(
    header: BatchHeader, body: memoryview, records: Summary, rules: WriteRules
) -> None:
    """Raise a `Refusal` if records break the rules of their topic."""
    if header.codec != CODEC_NONE and records.largest > rules.record_bytes_max:
        raise InvalidBatch(
            f"A record has {records.largest} bytes; max.decompressed.message.bytes of its topic"
            f" allows {rules.record_bytes_max}."
        )
    now_ms = time.time_ns() // 1_000_000
    first_ms = now_ms - rules.before_ms_max
    last_ms = now_ms + rules.after_ms_max
    is_in_time = rules.stamps or (first_ms <= records.earliest_ms and records.latest_ms <= last_ms)
    if is_in_time and not (rules.needs_keys and records.lacks_keys):
        return
    columns = codec.read_columns(header, body)
    code = ErrorCode.INVALID_RECORD
    reasons: dict[int, str] = {}
    for index, (key, time_ms) in enumerate(zip(columns.keys, columns.timestamps, strict=True)):
        if key is None and rules.needs_keys:
            why = "Cannot write a record without a key to a compacted topic."
        elif is_in_time or time_ms == NO_TIMESTAMP or first_ms <= time_ms <= last_ms:
            continue
        else:
            code = ErrorCode.INVALID_TIMESTAMP
            side = "after" if time_ms > last_ms else "before"
            why = (
                f"A record has the timestamp {time_ms}, and the broker's clock shows {now_ms} ms."
                f" message.timestamp.{side}.max.ms of its topic allows less difference."
            )
        if len(reasons) < NAMED_MAX:
            reasons[index] = why
    if reasons:
        raise BadRecords(code, reasons)
