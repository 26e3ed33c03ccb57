"""Batches have the same records as arrays and as columns."""

import random

import pytest

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.query import rows
from aegis_cluster.wire.batch import decode_columns, encode_batch, with_append_time
from aegis_cluster.wire.crc import crc32c


def taken(batches):
    return [
        record
        for part in rows.rows_of(batches)
        for record in zip(
            part.offsets.tolist(),
            part.times.tolist(),
            part.keys.array.to_pylist(),
            part.values.array.to_pylist(),
            strict=True,
        )
    ]


def decoded(batches):
    return [record[:4] for batch in batches for record in decode_columns(batch).records()]


def some_batch(chance, count=40):
    def some():
        size = chance.choice([None, 0, 1, 50, 63, 64, 200, 8_190, 8_200])
        return None if size is None else chance.randbytes(size)

    records = [
        (chance.choice([0, 5, 2**41]), some(), some(), [("h", some())] * chance.randrange(2))
        for _ in range(chance.randrange(1, count))
    ]
    return bytes(encode_batch(records, compression=chance.choice(["none", "lz4", "zstd"])))


@pytest.mark.parametrize("seed", range(10))
def test_both_find_the_same_records(seed):
    chance = random.Random(seed)
    batches = [some_batch(chance) for _ in range(12)]
    expected = decoded(batches)
    assert taken(batches) == expected
    batches[3] = with_append_time(batches[3], 77)
    assert taken(batches) == decoded(batches) != expected


@pytest.mark.parametrize("count", [1, 2, 200])
def test_lines_have_the_values_and_nothing_between_them(count):
    chance = random.Random(count)
    values = [b'{"n":%d}' % n for n in range(count)]
    records = [(0, b"k" * chance.choice([0, 1, 7, 8, 30, 999]), value, []) for value in values]
    (part,) = rows.rows_of([bytes(encode_batch(records))] * 2)
    assert bytes(part.values.object_lines()).split() == values * 2
    assert bytes(part.values.only(slice(1, None, 3)).object_lines()).split() == (values * 2)[1::3]


def test_a_wrong_checksum_is_an_error():
    batch = bytearray(encode_batch([(1, b"k", b"value", [])]))
    batch[-3] ^= 1
    with pytest.raises(CorruptRecord, match="checksum"):
        taken([batch])


@pytest.mark.parametrize("headers", [[], [("aegis", b"j")]])
def test_changed_bytes_with_a_right_checksum_give_no_other_records(headers):
    whole = encode_batch([(n, b"key", b"value" * n, headers) for n in (1, 30, 2)])
    refused = 0
    for at in range(61, len(whole)):
        for byte in (0, 1, 0x7F, 0xFF):
            batch = bytearray(whole)
            batch[at] = byte
            batch[17:21] = crc32c(bytes(batch[21:])).to_bytes(4)
            try:
                records = taken([batch])
            except CorruptRecord:
                refused += 1
                continue
            assert records == decoded([batch]), (at, byte)
    assert refused > 10


@pytest.mark.parametrize("headers", [[], [("aegis", b"j")], [("abcde", None), ("", b"")] * 32])
@pytest.mark.parametrize("sizes", [range(140), range(8_000, 8_200, 9), [2**20]], ids=str)
def test_records_of_all_lengths_are_taken_apart(sizes, headers):
    batches = [bytes(encode_batch([(2 ** (n % 54), None, bytes(n), headers) for n in sizes]))]
    assert taken(batches) == decoded(batches)


def test_small_batches_are_joined_up_to_a_limit(monkeypatch):
    small, large = (bytes(encode_batch([(0, None, bytes(size), [])])) for size in (1, 999))
    monkeypatch.setattr(rows, "TOGETHER_BYTES", 2 * len(small[61:]))
    assert [len(part.offsets) for part in rows.rows_of([small] * 5)] == [2, 2, 1]
    assert [len(part.offsets) for part in rows.rows_of([large, small])] == [1, 1]
