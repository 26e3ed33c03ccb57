"""Compression of the records of a batch, as Kafka clients write it.

The rule it protects: a small compressed input cannot make a process use more memory than the limit
here. Output goes into a buffer that grows in steps up to the limit; larger output is corrupt.

Formats: gzip; snappy in xerial's blocks (raw blocks are read too, librdkafka writes them); lz4
frames with independent blocks (KIP-57); zstd (KIP-110).
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

import cramjam

from aegis_cluster import limits
from aegis_cluster.errors import ConfigError, CorruptRecord, InvalidBatch, invariant
from aegis_cluster.wire.codec import codec as record_codec

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import Bytes

DECOMPRESSED_BYTES_MAX: Final = 4 * limits.BATCH_BYTES_MAX
"""Clients limit a batch by its compressed size, so its records may be several times as large."""
STORED_BYTES_MAX: Final = 256 * limits.MIB
"""The most bytes that readers decompress. Release 0.2 has stored batches of Kafka clients without a
limit."""

CODEC_OF_NAME: Final = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
CODEC_NONE: Final = 0
CODEC_NUMBERS: Final = frozenset(CODEC_OF_NAME.values())

_GZIP_LEVEL: Final = 6
_GZIP_WINDOW: Final = 31  # asks zlib for a gzip header
_ZSTD_LEVEL: Final = 3
_GUESS_BYTES_MIN: Final = 16 * limits.KIB
_USUAL_BYTES_MAX: Final = limits.BATCH_BYTES_DEFAULT + 64 * limits.KIB
_GROWTH: Final = 8

invariant(2 * limits.BATCH_BYTES_MAX <= DECOMPRESSED_BYTES_MAX, "the first guess has a limit")

_FULL: Final = "failed to write whole buffer"
"""cramjam has one class of error for garbage and for a full buffer; this text is the second."""
_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"
_LZ4_HEADER: Final = _LZ4_MAGIC + b"\x60\x40\x82"
"""Independent blocks of 64 KiB without checksums, and the checksum of these two bytes."""
_LZ4_BLOCK_BYTES: Final = 64 * limits.KIB
_LZ4_LARGE_HEADER: Final = _LZ4_MAGIC + b"\x60\x60\x51"
"""A header for blocks of 1 MiB. After each block, a thread has to wait for the GIL."""
_LZ4_LARGE_BLOCK_BYTES: Final = limits.MIB
_LZ4_LARGE_FROM_BYTES: Final = 4 * _LZ4_BLOCK_BYTES
_LZ4_SPARE_BYTES: Final = 64
"""A block can grow by a 255th and 16 bytes. A frame adds its header, and each block's size."""
_LZ4_UNCOMPRESSED: Final = 0x8000_0000
_LZ4_END: Final = bytes(4)
_LZ4_INDEPENDENT: Final = 0x20
_LZ4_BLOCK_CHECKSUMS: Final = 0x10
_LZ4_CONTENT_SIZE: Final = 0x08
_LZ4_CONTENT_CHECKSUM: Final = 0x04
_LZ4_DICTIONARY: Final = 0x01
_XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
_XERIAL_HEADER: Final = _XERIAL_MAGIC + b"\x00\x00\x00\x01\x00\x00\x00\x01"
_XERIAL_BLOCK_BYTES: Final = 32 * limits.KIB


def codec_number(name: str) -> int:
    """Return the number of a codec in the attributes of a batch. Raises `ConfigError`."""
    number = CODEC_OF_NAME.get(name)
    if number is None:
        allowed = ", ".join(map(repr, CODEC_OF_NAME))
        raise ConfigError(
            f"compression = {name!r}; allowed: {allowed}.", have=name, want=sorted(CODEC_OF_NAME)
        )
    return number


def compress(codec: int, data: Bytes) -> bytes:
    """Compress `data` with a codec other than none."""
    return _COMPRESSORS[codec](data)


def decompress(codec: int, data: Bytes, most: int | None = None) -> memoryview:
    """Decompress `data`. Raises `CorruptRecord`, which has the detail `at_most` if there are more
    than `most` bytes."""
    most = STORED_BYTES_MAX if most is None else most
    try:
        if codec == CODEC_OF_NAME["snappy"]:
            return _unsnappy(bytes(data), most)
        return _decompress_growing(_DECOMPRESSORS[codec], data, most)
    except (cramjam.DecompressionError, KeyError) as cause:
        raise CorruptRecord("records do not decompress", codec=codec, cause=str(cause)) from cause


def _decompress_growing(
    into: Callable[[Bytes, memoryview], int], data: Bytes, most: int
) -> memoryview:
    """Retry with a larger buffer until the output fits, because few formats state its size."""
    capacity = min(_first_guess(len(data)), most)
    while True:
        output = record_codec.new_buffer(capacity)
        try:
            return output[: into(data, output)]
        except cramjam.DecompressionError as cause:
            # The text is not relied on for what a producer may write, since it could change.
            if _FULL not in str(cause) and capacity >= min(most, DECOMPRESSED_BYTES_MAX):
                raise
            if capacity == most:
                raise CorruptRecord("records are too large", at_most=most) from cause
            capacity = min(capacity * _GROWTH, most)


def _first_guess(size: int) -> int:
    """Return a size that holds a usual batch."""
    return max(2 * size, min(32 * size, _USUAL_BYTES_MAX), _GUESS_BYTES_MIN)


def _unsnappy(data: bytes, most: int) -> memoryview:
    """Decompress into a buffer of the exact size, which the snappy blocks state."""
    sizes = map(cramjam.snappy.decompress_raw_len, _snappy_blocks(data))
    total = int(sum(sizes))
    if total > most:
        raise CorruptRecord("records are too large", have=total, at_most=most)
    output = memoryview(bytearray(total))
    position = 0
    for block in _snappy_blocks(data):
        position += int(cramjam.snappy.decompress_raw_into(block, output[position:]))
    return output[:position]


def _snappy_blocks(data: bytes) -> Iterator[bytes]:
    """Yield the blocks of xerial's framing, or all data if it has no framing."""
    if not data.startswith(_XERIAL_MAGIC):
        yield data
        return
    position = len(_XERIAL_HEADER)
    while position < len(data):
        start = position + 4
        position = start + int.from_bytes(data[position:start], "big")
        if start >= position or position > len(data):
            raise CorruptRecord("a snappy block does not fit", have=len(data), want=position)
        yield data[start:position]


def has_usual_framing(codec: int, data: memoryview, size: int) -> bool:
    """Whether every client gets the same from data that decompresses to `size` bytes here.

    Some read only the first member of gzip, or only one version of xerial's header. Raises
    `InvalidBatch` for lz4 that Kafka refuses.
    """
    if codec == CODEC_OF_NAME["gzip"]:
        return int.from_bytes(data[-4:], "little") == size
    if codec == CODEC_OF_NAME["snappy"]:
        head = bytes(data[: len(_XERIAL_HEADER)])
        return head == _XERIAL_HEADER or not head.startswith(_XERIAL_MAGIC)
    return codec != CODEC_OF_NAME["lz4"] or _lz4_end(data) == len(data)


def _lz4_end(data: memoryview) -> int:
    """Return where the first frame ends. Raises `InvalidBatch`."""
    flags = data[4] if bytes(data[:4]) == _LZ4_MAGIC else 0
    if flags & (_LZ4_INDEPENDENT | _LZ4_DICTIONARY) != _LZ4_INDEPENDENT:
        raise InvalidBatch("A batch's lz4 is not a frame of independent blocks.")
    at = 15 if flags & _LZ4_CONTENT_SIZE else 7
    while block := int.from_bytes(data[at : at + 4], "little"):
        at += 4 + (block & 0x7FFF_FFFF) + (4 if flags & _LZ4_BLOCK_CHECKSUMS else 0)
    at += 8 if flags & _LZ4_CONTENT_CHECKSUM else 4
    if at > len(data):
        raise InvalidBatch("A batch's lz4 frame is cut off.")
    return at


def _gzip(data: Bytes) -> bytes:
    return zlib.compress(data, _GZIP_LEVEL, _GZIP_WINDOW)


def _snappy(data: Bytes) -> bytes:
    parts: list[bytes] = [_XERIAL_HEADER]
    for start in range(0, len(data), _XERIAL_BLOCK_BYTES):
        block = bytes(cramjam.snappy.compress_raw(data[start : start + _XERIAL_BLOCK_BYTES]))
        parts += (len(block).to_bytes(4, "big"), block)
    return b"".join(parts)


def _lz4(data: Bytes) -> bytes:
    """Frame the blocks here: cramjam's encoder copies the data twice and adds checksums, which
    the batch's own makes needless."""
    view = memoryview(data)
    is_large = len(view) >= _LZ4_LARGE_FROM_BYTES
    block_bytes = _LZ4_LARGE_BLOCK_BYTES if is_large else _LZ4_BLOCK_BYTES
    header = _LZ4_LARGE_HEADER if is_large else _LZ4_HEADER
    frame = record_codec.new_buffer(len(view) + len(view) // 128 + _LZ4_SPARE_BYTES)
    end = len(header)
    frame[:end] = header
    for start in range(0, len(view), block_bytes):
        end += _write_lz4_block(view[start : start + block_bytes], frame[end:])
    return b"".join((frame[:end], _LZ4_END))


def _write_lz4_block(plain: memoryview, output: memoryview) -> int:
    """Write a block behind its size, and return the bytes of both."""
    size = marked = int(cramjam.lz4.compress_block_into(plain, output[4:], store_size=False))
    if size >= len(plain):
        size = len(plain)
        marked = size | _LZ4_UNCOMPRESSED
        output[4 : 4 + size] = plain
    output[:4] = marked.to_bytes(4, "little")
    return 4 + size


def _zstd(data: Bytes) -> bytes:
    return bytes(cramjam.zstd.compress(data, level=_ZSTD_LEVEL))


_COMPRESSORS: Final[dict[int, Callable[[Bytes], bytes]]] = {1: _gzip, 2: _snappy, 3: _lz4, 4: _zstd}
_DECOMPRESSORS: Final[dict[int, Callable[[Bytes, memoryview], int]]] = {
    1: cramjam.gzip.decompress_into,
    3: cramjam.lz4.decompress_into,
    4: cramjam.zstd.decompress_into,
}
