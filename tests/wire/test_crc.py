"""CRC-32C matches the published vectors (RFC 3720, appendix B.4)."""

from __future__ import annotations

import sys

import pytest

from aegis_cluster.errors import ConfigError
from aegis_cluster.wire.crc import crc32c, crc32c_extend
from aegis_cluster.wire.crc_library import compiled_functions


@pytest.mark.parametrize(
    ("data", "crc"),
    [
        (b"", 0),
        (bytes(32), 0x8A9136AA),
        (b"\xff" * 32, 0x62A8AB43),
        (bytes(range(32)), 0x46DD794E),
        (bytes(reversed(range(32))), 0x113FDB5C),
        (b"123456789", 0xE3069283),
    ],
)
def test_crc32c_matches_the_published_vectors(data: bytes, crc: int) -> None:
    assert crc32c(data) == crc


def test_an_extended_crc_equals_that_of_the_joined_bytes() -> None:
    assert crc32c_extend(crc32c(b"1234"), b"56789") == crc32c(b"123456789")


def test_the_checksum_of_aiokafka_is_the_same_and_without_any_there_is_advice(monkeypatch):
    monkeypatch.setitem(sys.modules, "google_crc32c", None)
    value, extend = compiled_functions()
    data = bytes(range(200, 240))
    for cut in range(len(data) + 1):
        assert extend(value(data[:cut]), data[cut:]) == crc32c(data)
    monkeypatch.setitem(sys.modules, "aiokafka.record._crecords", None)
    with pytest.raises(ConfigError, match="C compiler"):
        compiled_functions()
