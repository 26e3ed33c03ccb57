"""Compressed data is decompressed within limits or refused as corrupt."""

from __future__ import annotations

import random

import cramjam
import lz4.frame
import pytest

from aegis_cluster.errors import ConfigError, CorruptRecord
from aegis_cluster.wire import compression
from aegis_cluster.wire.compression import CODEC_OF_NAME, codec_number, compress, decompress
from tests.wire.samples import COMPRESSIONS

REAL = [number for number in CODEC_OF_NAME.values() if number]
TEXT = b"the same words again and again, " * 3_000


def plain(codec: int, data: bytes) -> bytes:
    return bytes(decompress(codec, data))


@pytest.mark.parametrize("codec", REAL)
@pytest.mark.parametrize("data", [b"x", TEXT, random.Random(1).randbytes(5_000), bytes(600_000)])
def test_data_comes_back_from_any_buffer(codec: int, data: bytes) -> None:
    assert decompress(codec, memoryview(compress(codec, memoryview(data)))) == data


@pytest.mark.parametrize("codec", REAL)
def test_a_decompression_bomb_is_refused_at_the_limit(
    codec: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compression, "STORED_BYTES_MAX", 100_000)
    assert len(plain(codec, compress(codec, bytes(100_000)))) == 100_000
    with pytest.raises(CorruptRecord):
        plain(codec, compress(codec, bytes(100_001)))


def test_a_snappy_block_that_claims_gigabytes_is_refused() -> None:
    with pytest.raises(CorruptRecord, match="too large"):
        plain(2, b"\xff\xff\xff\xff\x0f")


@pytest.mark.parametrize("seed", [7_001])  # so that a failure's name carries it
@pytest.mark.parametrize("codec", REAL)
def test_damaged_data_is_decompressed_or_refused_as_corrupt(
    codec: int, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compression, "STORED_BYTES_MAX", 100_000)
    rng = random.Random(seed)
    for _ in range(60):
        data = bytearray(compress(codec, TEXT[: rng.randrange(1, 2_000)]))
        if rng.random() < 0.5:
            del data[rng.randrange(len(data)) :]
        else:
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        try:
            plain(codec, bytes(data))
        except CorruptRecord:
            continue


@pytest.mark.parametrize("codec", [0, 5, 6, 7])
def test_data_with_an_unknown_codec_number_is_corrupt(codec: int) -> None:
    with pytest.raises(CorruptRecord):
        plain(codec, b"data")


def test_raw_snappy_can_be_read() -> None:
    assert plain(2, bytes(cramjam.snappy.compress_raw(TEXT))) == TEXT


@pytest.mark.parametrize("name", COMPRESSIONS[1:])
def test_compressed_data_is_compatible_with_aiokafka(name: str) -> None:
    from aiokafka import codec as reference

    number = CODEC_OF_NAME[name]
    assert bytes(getattr(reference, f"{name}_decode")(compress(number, TEXT))) == TEXT
    assert plain(number, getattr(reference, f"{name}_encode")(TEXT)) == TEXT


def test_an_unknown_codec_name_is_refused_with_the_allowed_ones() -> None:
    with pytest.raises(ConfigError) as caught:
        codec_number("lzma")
    assert caught.value.details["want"] == sorted(COMPRESSIONS)


@pytest.mark.parametrize("size", [0, 1, 65_535, 65_536, 65_537, 200_000])
def test_lz4_frames_are_read_by_the_library_whichever_blocks_shrink(size: int) -> None:
    data = (random.Random(2).randbytes(70_000) + TEXT * 2)[:size]
    frame = compress(CODEC_OF_NAME["lz4"], data)
    assert bytes(cramjam.lz4.decompress(frame)) == data
    assert compression.has_usual_framing(CODEC_OF_NAME["lz4"], memoryview(frame), size)


@pytest.mark.parametrize("size", [256 * 1_024, 2**20, 2**20 + 1, 3 * 2**20])
def test_large_lz4_frames_are_read_by_another_library(size: int) -> None:
    data = (b"text " * size)[: size // 2] + random.Random(size).randbytes(size - size // 2)
    frame = compress(CODEC_OF_NAME["lz4"], data)
    assert lz4.frame.get_frame_info(frame)["block_size"] == 2**20
    assert lz4.frame.decompress(frame) == data == decompress(CODEC_OF_NAME["lz4"], frame)
    assert compression.has_usual_framing(CODEC_OF_NAME["lz4"], memoryview(frame), size)
