"""Derived names fit their limit and stay unique."""

from __future__ import annotations

import pytest

from aegis_cluster.basics.names import bounded_name


def test_a_short_derived_name_is_not_changed() -> None:
    assert bounded_name("orders", "-0-g7", bytes_max=255) == "orders-0-g7"
    assert bounded_name("x" * 10, bytes_max=10) == "x" * 10


@pytest.mark.parametrize("sign", ["x", "é", "\N{SNOWMAN}"])
@pytest.mark.parametrize("bytes_max", [60, 61, 62, 255])
def test_a_long_derived_name_is_shortened_and_stays_unique(sign: str, bytes_max: int) -> None:
    ending = ".changelog"
    beginnings = [sign * 250 + last for last in "abc"]
    found = [bounded_name(beginning, ending, bytes_max=bytes_max) for beginning in beginnings]
    assert len(set(found)) == len(beginnings)
    for name in found:
        assert bytes_max - 4 < len(name.encode()) <= bytes_max
        assert name.startswith(sign)
        assert name.endswith(ending)
        assert bounded_name(name, bytes_max=bytes_max) == name
