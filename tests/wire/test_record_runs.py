"""Runs of records are read and judged as each record would be."""

from __future__ import annotations

import random

import pytest

from aegis_cluster.wire.batch import decode_batch, with_append_time
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.plain_codec import PureCodec
from aegis_cluster.wire.record_runs import RECORDS_MAX, RECORDS_MIN, runs_in, survey_of
from aegis_cluster.wire.record_survey import walk
from aegis_cluster.wire.records import PADDING_BYTES
from tests.kafka.batches import around, record, sized, varint


def is_taken(batch):
    """Whether the batch has runs. If so, they must agree with the plain reader and the judge."""
    header, padded = batch_header(batch), batch + bytes(PADDING_BYTES)
    runs = runs_in(header, padded, len(batch))
    if runs is not None:
        assert survey_of(runs) == walk(header, padded, len(batch))
        assert decode_batch(batch) == decode_batch(batch, codec=PureCodec())
    return runs is not None


@pytest.mark.parametrize("seed", range(10))
def test_runs_of_any_layout(seed):
    rng, records = random.Random(seed), []
    for _ in range(4):
        key, value = rng.choices([None, 0, 3, 57, 64, 200], k=2)
        delay = rng.choice([0, 1, -2_000, 64, 10**7])
        headers = rng.choice([[], [], [(b"aegis", b"json")], [(b"", None), (b"h", b"")]])
        for _ in range(rng.randrange(100, 150)):
            name, content = (None if size is None else rng.randbytes(size) for size in (key, value))
            records.append(record(len(records), content, key=name, delay=delay, headers=headers))
    batch = around(b"".join(records), len(records))
    assert is_taken(batch)
    packed = around(b"".join(records), len(records), codec="zstd")
    for other in (with_append_time(batch, 7), packed):
        assert decode_batch(other) == decode_batch(other, codec=PureCodec())


def test_every_offset_is_known():
    batch = around(b"".join(map(record, range(RECORDS_MAX))), RECORDS_MAX)
    assert runs_in(batch_header(batch), batch, len(batch))


@pytest.mark.parametrize("damaged", [[0], [64], [100], [255], range(64, 256)], ids=str)
def test_no_changed_byte_is_missed(damaged):
    sound = [record(offset, key=b"k", headers=[(b"h", b"1")]) for offset in range(RECORDS_MIN)]
    outcomes = set()
    for at in range(len(sound[damaged[0]])):
        for byte in (0, 1, 2, 3, 4, 128, 255):
            records = list(map(bytearray, sound))
            for index in damaged:
                records[index][at] = byte
            outcomes.add(is_taken(around(b"".join(records), RECORDS_MIN)))
    assert outcomes == {True, False}


def test_unusual_batches_and_short_runs_are_left():
    records = b"".join(map(record, range(300)))
    assert is_taken(around(records, 300))
    for count in (299, 301):
        assert not is_taken(around(records, count))
    assert not is_taken(around(records[:-1], 300))
    assert not is_taken(around(records, 300, first_ms=2**63 - 1))
    assert not is_taken(around(b"".join(record(n, bytes(n % 2)) for n in range(300)), 300))
    for width, key_bytes in ((2, -1), (1, -2)):
        odd = (sized(b"\0\0" + varint(n, width) + varint(key_bytes) + b"\0\0") for n in range(300))
        assert not is_taken(around(b"".join(odd), 300))
