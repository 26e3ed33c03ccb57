"""The broker checks batches of clients, and both record codecs behave alike."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster import limits
from aegis_cluster.errors import (
    ConfigError,
    CorruptRecord,
    InvalidBatch,
    MessageTooLarge,
    Misuse,
)
from aegis_cluster.wire.batch import (
    BatchBuilder,
    Record,
    batch_header,
    check_client_batch,
    check_row,
    decode_batch,
    encode_batch,
)
from aegis_cluster.wire.payload import RESERVED_HEADERS
from tests.kafka.batches import around, record
from tests.wire.samples import (
    COMPRESSIONS,
    FIXED,
    ROWS,
    START_MS,
    both_codecs,
    mended,
    rows_of,
    stamp,
    with_body,
    with_field,
)

if TYPE_CHECKING:
    from aegis_cluster.wire import batch as batches

BATCH = encode_batch(ROWS, producer_id=9, producer_epoch=1, base_sequence=40)

codecs = pytest.mark.parametrize("codec", both_codecs(), ids=lambda codec: codec.NAME)


def decoded_or_corrupt(batch: bytes, codec: Any) -> list[Record] | None:
    try:
        return decode_batch(batch, codec=codec)
    except CorruptRecord:
        return None


# --- the broker's side -------------------------------------------------------------------------


def test_a_valid_batch_is_accepted_in_any_type_of_buffer() -> None:
    for batch in (BATCH, bytearray(BATCH), memoryview(BATCH)):
        header = check_client_batch(batch)
        assert (header.count, header.producer_id, header.base_sequence) == (len(ROWS), 9, 40)
        assert header.max_timestamp == max(row[0] for row in ROWS)


@pytest.mark.parametrize(
    ("batch", "says"),
    [
        (b"", "too short"),
        (BATCH[:60], "too short"),
        (BATCH[:-1], "says that it has"),
        (BATCH + b"x", "says that it has"),
        (with_field(BATCH, 16, ">b", 1), "is of version 1"),
        (with_field(BATCH, 57, ">i", 0), "records; 1 to"),
        (with_field(BATCH, 57, ">i", -1), "records; 1 to"),
        (with_field(BATCH, 57, ">i", limits.KAFKA_BATCH_RECORDS_MAX + 1), "records; 1 to"),
        (with_field(BATCH, 23, ">i", len(ROWS)), "has gaps"),
        (with_field(BATCH, 23, ">i", -1), "has gaps"),
        (with_field(BATCH, 21, ">h", 0x05), "attributes"),  # a codec that does not exist
        (with_field(BATCH, 21, ">h", 0x08), "attributes"),  # append time
        (with_field(with_field(BATCH, 21, ">h", 0x10), 43, ">qhi", -1, -1, -1), "transaction"),
        (with_field(BATCH, 21, ">h", 0x20), "attributes"),  # control
        (with_field(BATCH, 21, ">h", 0x40), "attributes"),
        (with_field(BATCH, 21, ">h", -1), "attributes"),
        (with_field(BATCH, 43, ">q", -1), "producer"),
        (with_field(BATCH, 43, ">qhi", -2, -1, -1), "producer"),
        (with_field(BATCH, 51, ">h", -1), "producer"),
        (with_field(BATCH, 53, ">i", -1), "producer"),
        (BATCH[:-1] + b"?", "checksum"),
    ],
)
def test_an_invalid_batch_of_a_client_is_refused(batch: bytes, says: str) -> None:
    with pytest.raises(InvalidBatch, match=says):
        check_client_batch(batch)


def test_a_batch_over_the_limit_is_too_large() -> None:
    with pytest.raises(MessageTooLarge):
        check_client_batch(bytes(limits.BATCH_BYTES_MAX + 1))


@FIXED
@given(st.binary(max_size=200))
def test_arbitrary_bytes_of_a_client_are_an_invalid_batch(data: bytes) -> None:
    with pytest.raises(InvalidBatch):
        check_client_batch(data)


def test_a_batch_header_can_be_read_at_any_position() -> None:
    assert batch_header(b"xyz" + BATCH, 3) == batch_header(BATCH)
    assert batch_header(BATCH).size == len(BATCH)
    with pytest.raises(CorruptRecord):
        batch_header(BATCH, len(BATCH) - 60)


def test_a_control_batch_has_its_attribute_bit() -> None:
    assert batch_header(with_field(BATCH, 21, ">h", 0x20)).is_control
    assert not batch_header(BATCH).is_control


# --- the client's side, on both codecs ---------------------------------------------------------


@codecs
@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_records_are_decoded_unchanged(codec: Any, compression: str) -> None:
    batch = encode_batch(ROWS, compression=compression, codec=codec)
    check_client_batch(batch)
    assert batch_header(batch).codec == COMPRESSIONS.index(compression)
    records = decode_batch(stamp(batch, 1_000, 3), codec=codec)
    assert rows_of(records) == ROWS
    assert [record.offset for record in records] == list(range(1_000, 1_000 + len(ROWS)))
    assert all(type(record) is Record for record in records)


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_both_codecs_write_the_same_bytes(compression: str) -> None:
    first, other = (encode_batch(ROWS, compression=compression, codec=c) for c in both_codecs())
    assert first == other


@codecs
def test_a_builder_reports_its_count_and_size(codec: Any) -> None:
    builder = BatchBuilder(codec=codec)
    assert (builder.count, builder.size_bytes) == (0, 61)
    builder.extend([(START_MS, b"key", b"value", [])])
    size = builder.size_bytes
    builder.extend([(START_MS, b"key", b"value", [("name", b"value")])])
    assert builder.count == 2
    batch = builder.build(5, 6, 7)
    assert size < len(batch) == batch_header(batch).size
    header = batch_header(batch)
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (5, 6, 7)
    assert (header.base_offset, header.leader_epoch, header.magic) == (0, -1, 2)


@codecs
@pytest.mark.parametrize(
    ("row", "error"),
    [
        ((-1, b"", b"", []), Misuse),
        ((2**63, b"", b"", []), Misuse),
        ((START_MS, b"", b"", [("h", b"")] * (limits.RECORD_HEADERS_MAX + 1)), MessageTooLarge),
        ((START_MS, "text", b"", []), TypeError),
        ((START_MS, b"", 5, []), TypeError),
        ((START_MS, b"", b"", [("\ud800", b"")]), UnicodeEncodeError),
    ],
)
def test_a_refused_record_leaves_the_batch_unchanged(
    codec: Any, row: Any, error: type[Exception]
) -> None:
    builder = BatchBuilder(codec=codec)
    for wanted in ROWS[:3]:
        with pytest.raises(error):
            builder.extend([row])
        builder.extend([wanted])
    assert builder.count == 3
    assert rows_of(decode_batch(builder.build(), codec=codec)) == ROWS[:3]


def test_each_limit_of_a_record_has_its_own_error_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BATCH_RECORDS_MAX", 1)
    for row, said in (
        ((0, -1, []), "before 1970"),
        ((0, 2**63, []), "which no clock shows"),
        ((1, START_MS, []), "the batch is full"),
    ):
        with pytest.raises(Misuse, match=said):
            check_row(*row)


def test_reserved_headers_do_not_count_towards_the_limit() -> None:
    """A text payload and a bytes key need one reserved header each."""
    users = [("h", b"")] * limits.RECORD_HEADERS_MAX
    ours = [(name, b"") for name in RESERVED_HEADERS]
    check_row(0, START_MS, ours + users)
    with pytest.raises(MessageTooLarge, match="has 1001 headers"):
        check_row(0, START_MS, [*ours, *users, ("h", b"")])


def test_an_empty_batch_and_an_unknown_compression_are_refused() -> None:
    with pytest.raises(Misuse):
        encode_batch([])
    with pytest.raises(ConfigError):
        BatchBuilder(compression="brotli")


def test_a_full_batch_refuses_more_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "BATCH_RECORDS_MAX", 2)
    builder = BatchBuilder()
    builder.extend(ROWS[:2])
    with pytest.raises(Misuse):
        builder.extend([ROWS[2]])


def test_a_batch_too_large_to_send_or_to_read_is_not_built() -> None:
    half = bytes(limits.BATCH_BYTES_MAX // 2)
    with pytest.raises(MessageTooLarge):
        encode_batch([(START_MS, None, half, [])] * 2)
    assert len(encode_batch([(START_MS, None, half, [])] * 2, compression="zstd")) < limits.KIB * 64
    with pytest.raises(MessageTooLarge):
        encode_batch([(START_MS, None, half, [])] * 9, compression="zstd")


def test_records_that_do_not_shrink_are_stored_uncompressed() -> None:
    noise = random.Random(4).randbytes(500)
    batch = encode_batch([(START_MS, None, noise, [])], compression="zstd")
    assert batch_header(batch).codec == 0
    assert decode_batch(batch)[0].value == noise


@codecs
def test_the_append_time_applies_to_every_record_of_its_batch(codec: Any) -> None:
    batch = with_field(with_field(BATCH, 35, ">q", 77), 21, ">h", 0x08)
    assert {record.timestamp_ms for record in decode_batch(batch, codec=codec)} == {77}


@codecs
def test_a_record_without_a_time_has_the_timestamp_minus_one(codec: Any) -> None:
    batch = with_field(encode_batch([(START_MS, b"k", b"v", [])]), 27, ">q", -1)
    assert decode_batch(batch, codec=codec)[0].timestamp_ms == -1


@codecs
def test_a_compacted_batch_with_gaps_can_be_read(codec: Any) -> None:
    # length 6, attributes, time +0, offset +4, no key, no value, no headers
    batch = with_field(with_body(b"\x0c\x00\x00\x08\x01\x01\x00"), 23, ">i", 9)
    assert [record.offset for record in decode_batch(batch, codec=codec)] == [4]
    empty = with_field(with_body(b"", count=0), 23, ">i", 9)
    assert decode_batch(empty, codec=codec) == []


@codecs
@pytest.mark.parametrize(
    ("body", "count"),
    [
        (b"", 1),
        (b"\x0c\x00\x00\x00\x01\x01\x00", 2),  # one record, but a count of two
        (b"\x0c\x00\x00\x00\x01\x01\x00" * 2, 1),  # bytes left over
        (b"\x0e\x00\x00\x00\x01\x01\x00", 1),  # length is not the record's
        (b"\x0c\x00\x00\x00\x7e\x01\x00", 1),  # a key beyond the end
        (b"\x0c\x00\x00\x00\x01\x7e\x00", 1),  # a value beyond the end
        (b"\x0c\x00\x00\x00\x01\x01\x01", 1),  # -1 headers
        (b"\x0c\x00\x00\x00\x01\x01\x7e", 1),  # 63 headers, none there
        (b"\x10\x00\x00\x00\x01\x01\x02\x01\x01", 1),  # a header without a name
        (b"\x0c\x00\x00\x00\x01\x01\x80", 1),  # an unterminated varint
        (b"\x0c\x00\x00\x00\x01\x01\x02\x00\x81", 1),
        (b"\xff" * 11, 1),  # a varint of more than 10 bytes
        (b"\x30\x00\x00\x00" + b"\xfe" + b"\xff" * 8 + b"\x01" + b"\x01\x00", 1),  # key of 2**63-1
        (b"\x0c\x00\x00\x00\x01" + b"\xf0" + b"\xff" * 8 + b"\x01" + bytes(60), 1),
    ],
)
def test_records_with_inconsistent_fields_are_corrupt(codec: Any, body: bytes, count: int) -> None:
    with pytest.raises(CorruptRecord):
        decode_batch(with_body(body, count=count), codec=codec)


@codecs
@pytest.mark.parametrize("deltas", [(0, 0), (1, 0), (0, 7), (-1, 1)])
def test_wrong_offsets_are_corrupt_unless_the_batch_has_no_gaps(codec, deltas) -> None:
    whole = around(b"".join(map(record, deltas)), 2)
    assert [record.offset for record in decode_batch(whole, codec=codec)] == [0, 1]
    with pytest.raises(CorruptRecord):
        decode_batch(with_field(whole, 23, ">i", 2), codec=codec)


@pytest.mark.parametrize(
    "batch",
    [
        BATCH[:-1],
        BATCH[:-1] + b"?",
        with_field(BATCH, 16, ">b", 1),
        with_field(BATCH, 57, ">i", -1),
        with_field(BATCH, 57, ">i", limits.KAFKA_BATCH_RECORDS_MAX + 1),
        with_field(BATCH, 23, ">i", -1),
        with_field(BATCH, 0, ">q", -1),
        with_field(BATCH, 0, ">q", 2**63 - 2),
        with_field(BATCH, 21, ">h", 0x07),
    ],
)
def test_an_invalid_stored_batch_is_corrupt(batch: bytes) -> None:
    for codec in both_codecs():
        with pytest.raises(CorruptRecord):
            decode_batch(batch, codec=codec)


def test_a_claim_of_two_billion_offsets_costs_no_memory() -> None:
    batch = with_field(encode_batch(ROWS[:1]), 23, ">i", 2**31 - 1)
    assert len(decode_batch(batch)) == 1


# --- properties --------------------------------------------------------------------------------

texts = st.text(max_size=5)
nullable = st.none() | st.binary(max_size=100)
rows = st.lists(
    st.tuples(
        st.integers(min_value=0, max_value=2**62),
        nullable,
        nullable,
        st.lists(st.tuples(texts, nullable), max_size=3),
    ),
    min_size=1,
    max_size=6,
)


@FIXED
@given(rows, st.sampled_from(COMPRESSIONS))
def test_each_codec_reads_the_batches_of_the_other(
    packed: list[batches.Row], compression: str
) -> None:
    first, other = both_codecs()
    batch = encode_batch(packed, compression=compression, codec=first)
    assert batch == encode_batch(packed, compression=compression, codec=other)
    assert rows_of(decode_batch(batch, codec=first)) == packed
    assert rows_of(decode_batch(batch, codec=other)) == packed


@FIXED
@given(st.binary(max_size=80), st.integers(min_value=0, max_value=4))
def test_both_codecs_decode_arbitrary_bytes_alike(body: bytes, count: int) -> None:
    batch = with_body(body, count=count)
    first, other = (decoded_or_corrupt(batch, codec) for codec in both_codecs())
    assert first == other


@codecs
def test_records_in_a_row_share_equal_headers(codec) -> None:
    first, other = [("a", b"1")], [("a", b"2")]
    headers = [[], first, first, other, [], [], first + other, first, [("a", None)], [("a", b"")]]
    records = decode_batch(encode_batch([(5, None, b"v", each) for each in headers]), codec=codec)
    assert [record.headers for record in records] == headers
    assert records[1].headers is records[2].headers


HOSTILE = [b"\xff" * 10, b"\xff" * 9 + b"\x01", b"\xfe" + b"\xff" * 8 + b"\x01", b"\x80", b"\x81"]


@pytest.mark.parametrize("seed", [20_261_123])  # so that a failure's name carries it
def test_both_codecs_decode_damaged_batches_alike(seed: int) -> None:
    """The test changes, cuts or inserts bytes in valid batches and corrects the CRC."""
    rng = random.Random(seed)
    read = 0
    for _ in range(1_500):
        batch = bytearray(encode_batch(rng.choices(ROWS, k=rng.randrange(1, 4))))
        for _ in range(rng.randrange(1, 3)):
            _damage(batch, rng)
        first, other = (decoded_or_corrupt(mended(batch), codec) for codec in both_codecs())
        assert first == other, batch.hex()
        read += first is not None
    assert read > 50, "nearly all damaged batches were refused, so the test compares too little"


def _damage(batch: bytearray, rng: random.Random) -> None:
    position = rng.randrange(61, len(batch) + 1)
    match rng.randrange(4):
        case 0:
            del batch[position:]
        case 1:
            batch[position : position + rng.randrange(3)] = rng.choice(HOSTILE)
        case 2:
            batch[position : position + 1] = bytes([rng.randrange(256)])
        case _:
            batch[27 + rng.randrange(16)] = rng.randrange(256)  # the timestamps


@codecs
def test_rows_columns_and_single_records_give_the_same_batch(codec: Any) -> None:
    headers = [("aegis", b"s")]
    keys, values = [b"a", b"bb", b""], [b"1", b"", b"333"]
    singly, rows, columns = (BatchBuilder(codec=codec) for _ in range(3))
    for builder in (singly, rows, columns):
        builder.extend([(5, None, b"first", [])])
    for key, value in zip(keys, values, strict=True):
        singly.extend([(9, key, value, headers)])
    rows.append_rows([(9, k, v, headers) for k, v in zip(keys, values, strict=True)])
    columns.append_columns(9, keys, values, headers)
    assert singly.build(7, 1, 3) == rows.build(7, 1, 3) == columns.build(7, 1, 3)
    assert rows.count == columns.count == 4


def test_columns_have_the_same_limits_as_single_records() -> None:
    builder = BatchBuilder()
    with pytest.raises(Misuse):
        builder.append_columns(-1, [None], [b""])
    with pytest.raises(MessageTooLarge):
        builder.append_columns(0, [None], [b""], [("h", b"")] * 1_001)
    builder.append_columns(0, [], [])
    builder.append_rows([])
    assert builder.count == 0


def test_columns_can_have_a_timestamp_per_record_and_tombstones() -> None:
    columns, rows = BatchBuilder(), BatchBuilder()
    columns.append_columns([7, 5], [b"a", b"b"], [b"1", None], [])
    rows.extend([(7, b"a", b"1", []), (5, b"b", None, [])])
    assert columns.build() == rows.build()
    with pytest.raises(Misuse):
        BatchBuilder().append_columns([5, -1], [b"a", b"b"], [b"1", b"2"])
