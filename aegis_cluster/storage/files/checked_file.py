"""Small checksummed files, replaced atomically: identity, manifest, layout, snapshots, markers.

The idea: a new version is written to a temporary file, synced and renamed over the old one, and
then the directory is synced. So a reader finds either the old or the new file, never a part.
Layout, little endian:

    bytes  0..7   magic        b"AEGISCHK"
    bytes  8..9   format       1, of this envelope around the body
    bytes 10..11  version      of the body, chosen by its owner
    bytes 12..15  crc          CRC-32C of the rest: size, kind and body, seeded with the version
    bytes 16..23  body size
    bytes 24..39  kind         ASCII, zero padded: a file in the wrong place is noticed
    bytes 40..    body         msgpack
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

import msgpack
import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog, invariant
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.wire.crc import crc32c

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk


MAGIC: Final = b"AEGISCHK"
_FORMAT: Final = versions.CHECKED_FILES.newest
_HEAD: Final = struct.Struct("<8sHHI")
_COVERED: Final = struct.Struct("<Q16s")
_KIND_BYTES: Final = 16
_VERSION: Final = struct.Struct("<HH")
TEMPORARY_SUFFIX: Final = ".tmp"


def pack_body(body: Any) -> bytes:
    """Encode a body. All files of this package use the same msgpack options."""
    packed: bytes = msgpack.packb(body, use_bin_type=True)
    return packed


def unpack_body(data: bytes) -> Any:
    """Decode a body. Raises `CorruptLog` if it is not from `pack_body`."""
    try:
        return msgpack.unpackb(data, raw=False, strict_map_key=False)
    except (ValueError, msgpack.exceptions.UnpackException, RecursionError) as error:
        raise CorruptLog(f"the body is not msgpack: {error}") from error


def encode_checked(*, kind: str, version: int, body: Any) -> bytes:
    """Return the bytes of one checked file."""
    name = kind.encode("ascii")
    invariant(0 < len(name) <= _KIND_BYTES, "a kind fits its field", kind=kind)
    packed = pack_body(body)
    covered = _COVERED.pack(len(packed), name) + packed
    crc = crc32c(_VERSION.pack(_FORMAT, version) + covered)
    return _HEAD.pack(MAGIC, _FORMAT, version, crc) + covered


def decode_checked(data: bytes, *, kind: str, path: str = "") -> tuple[int, Any]:
    """Return (version, body). Raises `CorruptLog` if any byte has changed."""
    version, body, end = decode_block(data, 0, kind=kind, path=path)
    if end != len(data):
        raise CorruptLog(f"{path}: something follows its end", path=path, have=len(data), want=end)
    return version, body


def decode_block(data: bytes, position: int, *, kind: str, path: str = "") -> tuple[int, Any, int]:
    """Return (version, body, end position) of one block of several. Raises `CorruptLog`."""
    start = position + _HEAD.size
    if len(data) < start + _COVERED.size:
        raise CorruptLog(f"{path}: too short for a checked file", path=path, have=len(data))
    magic, format_version, version, crc = _HEAD.unpack_from(data, position)
    if magic != MAGIC or format_version != _FORMAT:
        raise CorruptLog(f"{path}: not a checked file of format {_FORMAT}", path=path)
    size, name = _COVERED.unpack_from(data, start)
    end = start + _COVERED.size + size
    covered = data[start:end]
    if end > len(data) or crc32c(_VERSION.pack(format_version, version) + covered) != crc:
        raise CorruptLog(f"{path}: checksum", path=path)
    stored_kind = name.rstrip(b"\0").decode("ascii", "replace")
    if stored_kind != kind:
        raise CorruptLog(f"{path}: is a {stored_kind} file, want {kind}", path=path)
    return version, unpack_body(covered[_COVERED.size :]), end


@contextmanager
def validating_body(path: str) -> Iterator[None]:
    """Raise `CorruptLog` if the code in this context finds a body of the wrong shape.

    This can happen despite a correct checksum, if another program wrote the file.
    """
    try:
        yield
    except (TypeError, ValueError, KeyError) as error:
        raise CorruptLog(
            f"{path}: its content is not what it should be: {error}", path=path
        ) from error


def write_checked(disk: Disk, path: str, *, kind: str, version: int, body: Any) -> None:
    """Replace the file. The new one is synced when this returns."""
    write_all_checked(disk, {path: body}, kind=kind, version=version)


def write_all_checked(disk: Disk, bodies: Mapping[str, Any], *, kind: str, version: int) -> None:
    """Replace files in one directory, each as a whole. All are synced when this returns, and the
    directory is synced only once.

    bodies: by path.
    """
    for path, body in bodies.items():
        file = disk.open(path + TEMPORARY_SUFFIX, create=True)
        file.truncate(0)
        file.pwrite(encode_checked(kind=kind, version=version, body=body), 0)
        file.fdatasync()
        file.close()
    for path in bodies:
        disk.rename(path + TEMPORARY_SUFFIX, path)
    for directory in sorted({os.path.dirname(path) for path in bodies}):
        disk.sync_dir(directory)


def read_typed[T](disk: Disk, path: str, *, kind: str, version: int, shape: type[T]) -> T:
    """Return the body as a value of this type. Raises `CorruptLog`."""
    stored_version, body = read_checked(disk, path, kind=kind)
    if stored_version != version:
        raise CorruptLog(f"{path}: unknown version {stored_version} of a {kind} file", path=path)
    with validating_body(path):
        return msgspec.convert(body, shape)


def read_checked(disk: Disk, path: str, *, kind: str) -> tuple[int, Any]:
    """Return (version, body). Raises `FileNotFoundError`, and `CorruptLog` for a damaged file."""
    return decode_checked(read_file(disk, path), kind=kind, path=path)
