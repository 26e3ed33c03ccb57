"""CRC-32C matches the published vectors (RFC 3720, appendix B.4)."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

import pytest

from aegis_cluster.errors import ConfigError
from aegis_cluster.wire import crc
from aegis_cluster.wire.crc import crc32c, crc32c_extend


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", 0),
        (bytes(32), 0x8A9136AA),
        (b"\xff" * 32, 0x62A8AB43),
        (bytes(range(32)), 0x46DD794E),
        (bytes(reversed(range(32))), 0x113FDB5C),
        (b"123456789", 0xE3069283),
    ],
)
def test_crc32c_matches_the_published_vectors(data: bytes, expected: int) -> None:
    assert crc32c(data) == expected


def test_an_extended_crc_equals_that_of_the_joined_bytes() -> None:
    assert crc32c_extend(crc32c(b"1234"), b"56789") == crc32c(b"123456789")


def test_a_part_of_a_buffer_needs_no_copy() -> None:
    assert crc32c(memoryview(bytearray(b"0123456789"))[1:]) == crc32c(b"123456789")


def test_a_library_without_its_compiled_part_is_refused_with_advice(monkeypatch):
    monkeypatch.setitem(sys.modules, "google_crc32c.cext", None)
    with pytest.raises(ConfigError, match="C compiler"):
        runpy.run_path(str(Path(crc.__file__).with_name("crc.py")))  # also if it is compiled
