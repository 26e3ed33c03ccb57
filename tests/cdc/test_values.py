"""Some values of databases need more than Python's own parsers."""

from __future__ import annotations

from datetime import time
from decimal import Decimal

from aegis_cluster.cdc.postgres.types import TypeTable
from aegis_cluster.cdc.values import JsonText, decode_value, encode_value


def test_numbers_in_json_may_have_more_digits_than_python_parses() -> None:
    """PostgreSQL allows 131,072 digits."""
    digits = "9" * 5000
    encoded, tag = encode_value(JsonText(f'{{"n": {digits}, "m": [1, 2.5]}}'))
    found = decode_value(encoded, tag)
    assert found == {"n": Decimal(digits), "m": [1, 2.5]}
    assert type(found["m"][0]) is int


def test_the_time_24_00_differs_from_00_00() -> None:
    read = TypeTable().converter(1083)
    assert read("24:00:00") == "24:00:00"
    assert read("23:59:59.5") == time(23, 59, 59, 500_000)
    assert decode_value(["24:00:00", "00:00:00"], "time") == ["24:00:00", time(0)]


def test_a_document_that_is_nested_too_deeply_stays_text() -> None:
    text = "[" * 200_000 + "]" * 200_000
    assert decode_value(text, "json") == text
