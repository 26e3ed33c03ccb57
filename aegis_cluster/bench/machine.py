"""Measures the limits of this machine: disk, loopback, encoding.

Figures of the cluster are compared with these limits, which are measured in the same run. The disk
and network tests run in processes of their own (`probe`), like nodes.
"""

from __future__ import annotations

import contextlib
import os
import random
import statistics
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq

from aegis_cluster.bench.probe import connect
from aegis_cluster.errors import Unavailable
from aegis_cluster.host import children
from aegis_cluster.limits import KIB
from aegis_cluster.wire.batch import BatchBuilder, decode_batch
from aegis_cluster.wire.crc import crc32c

if TYPE_CHECKING:
    from pathlib import Path

WRITERS: Final = 3
VALUE_BYTES: Final = 100
BATCH_RECORDS: Final = 2_000
STREAM_BYTES: Final = 256 * KIB
PING_BYTES: Final = 100


class Limit(NamedTuple):
    """The best that the machine can do in one respect."""

    name: str
    title: str
    unit: str
    value: float


LARGE_SYNC: Final = "disk, 256 KB"
SMALL_SYNC: Final = "disk, 4 KB"
STREAM: Final = "loopback"
ROUND_TRIP: Final = "round trip"
ENCODE: Final = "encode"
DECODE: Final = "decode"
CRC: Final = "crc-32c"
PER_REPLICA: Final = "disk/3"
RECORDS_TO_DISK: Final = "disk, records"
ONE_WRITE: Final = "one write"


def measure(directory: Path, seconds: float) -> list[Limit]:
    """Measure all limits, which takes about six times `seconds`."""
    per_replica = disk_per_replica(directory, seconds)
    small, sync_ms = _writers(directory, 4 * KIB, seconds)
    with _running("echo") as echo:
        endpoint = _line(echo)
        round_trip_ms = _ping(endpoint, [b"back", bytes(PING_BYTES)], seconds / 2)
        stream = _stream(endpoint, seconds / 2)
    one_write_ms = one_write(directory, seconds / 2)
    encoded, decoded = _codec(seconds / 2)
    large = per_replica * WRITERS
    records = per_replica * 1e6 / VALUE_BYTES
    return [
        Limit(LARGE_SYNC, "three writers, append and fdatasync 256 KB, together", "MB/s", large),
        Limit(SMALL_SYNC, "three writers, append and fdatasync 4 KB, together", "MB/s", small),
        Limit("sync 4 KB", "fdatasync after 4 KB, three writers, p50", "ms", sync_ms),
        Limit(STREAM, "pyzmq over TCP, 256 KB messages, one way", "MB/s", stream),
        Limit(ROUND_TRIP, "pyzmq over TCP, 100 B there and back, p50", "ms", round_trip_ms),
        Limit(ENCODE, "records of 100 B into batches, one process", "records/s", encoded),
        Limit(DECODE, "records of 100 B out of batches, one process", "records/s", decoded),
        Limit(CRC, "CRC-32C of 256 KB", "MB/s", _checksum(seconds / 4)),
        Limit(PER_REPLICA, "what the disk takes of each of three replicas", "MB/s", per_replica),
        Limit(RECORDS_TO_DISK, "the same as records of 100 B", "records/s", records),
        Limit(ONE_WRITE, "100 B synced by a bare leader and follower, p50", "ms", one_write_ms),
    ]


# Disk


def disk_per_replica(directory: Path, seconds: float) -> float:
    """The MB/s that the disk takes of each of three replicas."""
    return _writers(directory, STREAM_BYTES, seconds)[0] / WRITERS


def _writers(directory: Path, size: int, seconds: float) -> tuple[float, float]:
    """MB/s of all writers together, and the median milliseconds of a write with its sync."""
    with contextlib.ExitStack() as stack:
        started = [
            stack.enter_context(
                _running("write", str(directory / f"limit-{number}"), str(size), str(seconds))
            )
            for number in range(WRITERS)
        ]
        outputs = [process.communicate()[0].split() for process in started]
    if any(process.returncode for process in started):
        raise Unavailable(f"The writers that measure the disk in {directory} failed.")
    return sum(float(mb_s) for mb_s, _ in outputs), statistics.median(
        float(ms) for _, ms in outputs
    )


@contextlib.contextmanager
def _running(*arguments: str) -> Iterator[children.Process]:
    """Run a probe until the block ends. Ctrl-C does not reach it."""
    command = children.python_command("aegis_cluster.bench.probe", *arguments)
    with children.start(command, text=True, process_group=0) as process:
        try:
            yield process
        finally:
            process.kill()


# Loopback


def _line(process: children.Process) -> str:
    """The next line that a probe prints."""
    assert process.stdout is not None
    return str(process.stdout.readline()).strip()


@contextlib.contextmanager
def _dealer(endpoint: str) -> Iterator[zmq.Socket[bytes]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    socket = context.socket(zmq.DEALER)
    socket.set(zmq.LINGER, 0)
    try:
        socket.connect(endpoint)
        yield socket
    finally:
        socket.close(0)
        context.term()


def _ping(endpoint: str, message: list[bytes], seconds: float) -> float:
    """Median milliseconds from a message to its answer."""
    took = []
    with _dealer(endpoint) as socket:
        end = time.perf_counter() + seconds
        while (before := time.perf_counter()) < end:
            socket.send_multipart(message)
            socket.recv_multipart()
            took.append(time.perf_counter() - before)
    return statistics.median(took) * 1000


def _stream(endpoint: str, seconds: float) -> float:
    """MB/s in one direction. An answer to every 16th message limits those in flight."""
    message = bytes(STREAM_BYTES)
    with _dealer(endpoint) as socket:
        start = time.perf_counter()
        sent = answered = 0
        while time.perf_counter() - start < seconds:
            while sent - answered < 64:
                sent += 1
                word = b"back" if sent % 16 == 0 else b"keep"
                socket.send_multipart([word, message], copy=False)
            socket.recv_multipart(copy=False)
            answered += 16
        took = time.perf_counter() - start
    return answered * STREAM_BYTES / took / 1e6


def one_write(directory: Path, seconds: float) -> float:
    """Median milliseconds of the simplest replicated write: four messages and two syncs."""
    leader_file = directory / "limit-leader"
    follower_file = directory / "limit-follower"
    took = []
    with contextlib.ExitStack() as stack:
        for file in (leader_file, follower_file):
            stack.callback(file.unlink, missing_ok=True)
        follower = stack.enter_context(_running("keep", str(follower_file)))
        leader = stack.enter_context(_running("keep", str(leader_file), _line(follower)))
        connection = stack.enter_context(connect(int(_line(leader))))
        end = time.perf_counter() + seconds
        while (before := time.perf_counter()) < end:
            connection.send(bytes(VALUE_BYTES))
            connection.recv(1)
            took.append(time.perf_counter() - before)
    return statistics.median(took) * 1000


# Codec


def _codec(seconds: float) -> tuple[float, float]:
    """Records per second that can be encoded into batches, and decoded."""
    values = [random.randbytes(VALUE_BYTES) for _ in range(BATCH_RECORDS)]
    rows = [(1_700_000_000_000, None, value, ()) for value in values]
    batch = _encode(rows)
    encoding = _rate(lambda: _encode(rows), seconds / 2)
    decoding = _rate(lambda: decode_batch(batch), seconds / 2)
    return encoding * BATCH_RECORDS, decoding * BATCH_RECORDS


def _encode(rows: list[tuple[int, None, bytes, tuple[()]]]) -> bytes:
    builder = BatchBuilder()
    builder.extend(rows)
    return builder.build()


def _checksum(seconds: float) -> float:
    data = os.urandom(STREAM_BYTES)
    return _rate(lambda: crc32c(data), seconds) * STREAM_BYTES / 1e6


def _rate(work: Callable[[], object], seconds: float) -> float:
    """Calls per second."""
    start = time.perf_counter()
    calls = 0
    while (took := time.perf_counter() - start) < seconds or not calls:
        work()
        calls += 1
    return calls / took
