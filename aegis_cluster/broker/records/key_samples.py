"""Counts how many of a partition's stored keys each partitioner explains."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import IMPORT_TOKEN
from aegis_cluster.errors import NotReady
from aegis_cluster.ids import LogIndex
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.wire.batch import batch_header, decode_columns
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.messages.peers import KeySample
from aegis_cluster.wire.partitioner import PARTITIONERS

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.errors import AegisError
    from aegis_cluster.storage.types import ReadResult
    from aegis_cluster.wire.descriptions import TopicInfo

KEYS_MAX: Final = 100
BYTES_MAX: Final = MIB
RUN_BYTES: Final = 16 * KIB


def sample_keys(
    partition: Partition,
    topic: TopicInfo,
    done: Callable[[KeySample], None],
    failed: Callable[[AegisError], None],
) -> None:
    """Read runs of frames, from the newest back in steps that double, until there are enough keys.
    So a few reads also find keys that many records without one have followed."""
    log = partition.log
    number = partition.name.partition
    first, last = log.first_index, partition.applied
    start = partition.log_start_offset
    has_remote = start < partition.local_start_offset
    # By key, the numbers of partitions among which its producer may have chosen.
    found: dict[bytes, list[int]] = {}
    has_kafka_writers = "kafka" in partition.unfenced_writers or topic.token.startswith(
        IMPORT_TOKEN
    )
    has_unplaced = False

    def read() -> ReadResult:
        nonlocal has_unplaced
        end, step, size = last, 1, 0
        while True:
            begin = LogIndex(max(first, end - step + 1))
            run = log.read(begin, end, RUN_BYTES)
            for offset, key, seems_native in _keys_in(run):
                counts = topic.partition_counts[: topic.growth.generation_of(number, offset) + 1]
                if offset < start:
                    continue
                if not number and 1 in counts:
                    has_unplaced |= has_kafka_writers or not seems_native
                elif len(found) < KEYS_MAX:
                    found.setdefault(key, counts)
            end, step, size = LogIndex(begin - 1), 2 * step, size + len(run.data)
            if end < first or size >= BYTES_MAX or len(found) == KEYS_MAX:
                return run

    def answer(result: ReadResult | None) -> None:
        if result is None:
            failed(NotReady(f"The records of {partition.name} could not be read."))
            return
        explained = {
            name: sum(any(hashed(key) % n == number for n in ns) for key, ns in found.items())
            for name, hashed in PARTITIONERS.items()
        }
        done(KeySample(len(found), explained, has_remote, has_unplaced, partition.has_native_keys))

    if partition.local_start_offset >= partition.high_watermark or last < first:
        done(KeySample(0, {}, has_remote))
    else:
        partition.integrity.read_in_thread(read, answer)


def _keys_in(run: ReadResult) -> Iterator[tuple[int, bytes, bool]]:
    """librdkafka places an empty key at random, so it says nothing."""
    for position, frame in iter_frames(run.data):
        batch = frame_payload(run.data, frame, position)
        if frame.kind is FrameKind.DATA and not (header := batch_header(batch)).is_control:
            columns = decode_columns(bytes(batch))
            pairs = zip(columns.offsets, columns.keys, strict=True)
            # Native producers are idempotent by default, and librdkafka's are not. Delayed
            # messages have no producer, but an annotation.
            seems_native = header.producer_id >= 0 or frame.annotation_size > 0
            yield from ((offset, key, seems_native) for offset, key in pairs if key)
