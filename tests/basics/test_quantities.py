"""Sizes and durations are parsed and written."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_cluster import limits
from aegis_cluster.basics.quantities import (
    AmbiguousValue,
    duration_text,
    parse_duration,
    parse_size,
    size_text,
)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1MB", 1024 * 1024),
        ("1MiB", 1024 * 1024),
        ("256KB", 256 * 1024),
        ("2 gb", 2 * 1024**3),
        ("1.5k", 1536),
        ("17", 17),
        ("17B", 17),
        (42, 42),
        (0, 0),
    ],
)
def test_sizes_are_parsed(text: object, expected: int) -> None:
    assert parse_size(text) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("5ms", 5),
        ("30s", 30_000),
        ("0.5s", 500),
        ("10m", 600_000),
        ("12h", 43_200_000),
        ("7d", 604_800_000),
        ("1w", 604_800_000),
        ("7 days", 604_800_000),
        ("30 Seconds", 30_000),
        ("1h30m", 5_400_000),
        ("1 day 12 hours", 129_600_000),
        ("1.5h", 5_400_000),
        ("7D", 604_800_000),
    ],
)
def test_durations_are_parsed(text: str, expected: int) -> None:
    assert parse_duration(text) == expected


@pytest.mark.parametrize(
    "value", ["", "MB", "-1MB", "1XB", "1e3", "0.1B", "1 000", True, 1.5, None, -1, [], "9" * 40]
)
def test_an_invalid_size_is_refused(value: object) -> None:
    with pytest.raises(ValueError, match="is not a size"):
        parse_size(value)


@pytest.mark.parametrize(
    "value",
    [
        "",
        "30",
        30,
        "0.5ms",
        "-1s",
        "s",
        "1 year",
        "1,5h",
        "1h30",
        "30m1h",
        "5m5m",
        "1d x",
        True,
        None,
    ],
)
def test_an_invalid_duration_is_refused(value: object) -> None:
    with pytest.raises(ValueError, match="is not a duration"):
        parse_duration(value)


def test_the_default_message_size_is_one_megabyte() -> None:
    assert parse_size("1MB") == limits.MESSAGE_BYTES_DEFAULT


@pytest.mark.parametrize("value", ["6M", "1M", " 1.5 M "])
def test_a_duration_with_a_capital_m_is_refused_as_ambiguous(value: str) -> None:
    with pytest.raises(AmbiguousValue, match=r"may be minutes or months; write \"[0-9.]+min\""):
        parse_duration(value)


@given(st.integers(0, 2**50))
def test_written_sizes_and_durations_are_parsed_back(number: int) -> None:
    assert parse_size(size_text(number)) == number
    assert parse_duration(duration_text(number)) == number


@pytest.mark.parametrize(
    ("duration", "text"), [(0, "0s"), (604_800_000, "7d"), (5_400_000, "1h30m"), (1_500, "1s500ms")]
)
def test_durations_are_written_in_their_shortest_form(duration: int, text: str) -> None:
    assert duration_text(duration) == text


@pytest.mark.parametrize(("size", "text"), [(0, "0B"), (1536, "1536B"), (3 * 2**30, "3GB")])
def test_sizes_are_written_in_their_shortest_form(size: int, text: str) -> None:
    assert size_text(size) == text
