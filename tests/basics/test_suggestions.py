"""Collections are distinguished from single values, and errors propose what to write instead."""

from __future__ import annotations

import array
import asyncio
import sqlite3
from collections import OrderedDict, UserDict, deque
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from aegis_cluster import Message
from aegis_cluster.basics.text.suggestions import is_series, iterable_hint, json_hint

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator


class Point(NamedTuple):
    x: int
    y: int


class DataFrame:
    """Like a pandas DataFrame, it iterates over the names of its columns."""

    def __iter__(self) -> Iterator[str]:
        return iter(["id", "amount"])

    def keys(self) -> list[str]:
        return list(self)

    def iterrows(self) -> Iterator[Any]:
        return iter([])


class Series:
    """Like a pandas Series, it iterates over its values."""

    def __iter__(self) -> Iterator[int]:
        return iter([1, 2])

    def keys(self) -> list[int]:
        return [0, 1]

    def tolist(self) -> list[int]:
        return list(self)


class ndarray(Series):
    """Like a numpy array, it iterates over numpy's own numbers unless it holds objects."""

    def __init__(self, ndim: int, dtype: object) -> None:
        self.ndim, self.dtype = ndim, dtype


class Matrix(ndarray):
    """A subclass of an array."""


def row() -> sqlite3.Row:
    connection = sqlite3.connect(":memory:")
    connection.row_factory = sqlite3.Row
    found: sqlite3.Row = connection.execute("SELECT 1 AS id").fetchone()
    connection.close()
    return found


async def later() -> AsyncIterator[int]:
    yield 1


@pytest.mark.parametrize(
    "value",
    [
        [1], (1,), {1}, deque([1]), range(3), iter([1]), (n for n in range(3)), map(str, [1]),
        {"a": 1}.values(), {"a": 1}.keys(), array.array("i", [1]), Series(), ndarray(1, object),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_many(value: Any) -> None:
    assert is_series(value)


@pytest.mark.parametrize(
    "value",
    [
        "abc", b"abc", bytearray(b"abc"), memoryview(b"abc"), {"a": 1}, UserDict(a=1), Point(1, 2),
        row(), DataFrame(), ndarray(1, int), ndarray(0, object), Matrix(2, object), Message(), 5,
        None, later(), later, list,
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_single_values_are_not_taken_for_collections(value: Any) -> None:
    assert not is_series(value)


def test_a_future_is_not_taken_for_a_collection() -> None:
    async def work() -> None:
        future = asyncio.get_running_loop().create_future()
        assert not is_series(future)
        assert iterable_hint(future) == "await it first"

    asyncio.run(work())


@pytest.mark.parametrize(
    ("value", "said"),
    [
        (DataFrame(), '.where(df.notna(), None).to_dict("records")'),
        (Decimal(1), "str(…)"),
        (ndarray(2, float), ".tolist()"),
        (later(), "async for"),
        (later, "call it"),
        (Point(1, 2), "._asdict()"),
        (row(), "dict(…)"),
        (OrderedDict(a=1), "dict(…)"),
        (datetime.now(UTC), ".isoformat()"),
        (Message(payload=5), ".payload"),
        ((1, 2), "list(…)"),
        (b"abc", "text"),
        (SimpleNamespace(), "a dict"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_errors_propose_how_to_write_a_value_for_json(value: Any, said: str) -> None:
    assert said in json_hint(value)
