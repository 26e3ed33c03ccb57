"""A feed reads rows in a thread: all of them in order, a bounded number ahead, errors in their
place."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import limits
from aegis_cluster.cli.records import BadInput, Row
from aegis_cluster.cli.topics.row_reader import RowFeed
from tests.waiting import WAIT_MAX_S, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator


async def collect(rows: Iterator[Row], rows_max: int = 100) -> list[list[Row]]:
    return [chunk async for chunk in RowFeed(rows).chunks(rows_max)]


def numbered(count: int) -> Iterator[Row]:
    return (Row(number, str(number)) for number in range(count))


@pytest.mark.parametrize("count", [0, 1, 100, 101, 10_000])
def test_all_rows_arrive_in_order_and_in_chunks(count: int) -> None:
    chunks = asyncio.run(collect(numbered(count)))
    assert [row for chunk in chunks for row in chunk] == list(numbered(count))
    assert all(0 < len(chunk) <= 100 for chunk in chunks)


def test_an_error_is_raised_after_the_rows_before_it() -> None:
    def broken() -> Iterator[Row]:
        yield from numbered(5)
        raise BadInput("is broken", 6)

    seen: list[Row] = []

    async def read() -> None:
        async for chunk in RowFeed(broken()).chunks():
            seen.extend(chunk)

    with pytest.raises(BadInput, match="line 6"):
        asyncio.run(read())
    assert seen == list(numbered(5))


@pytest.mark.parametrize(("size", "rows_max"), [(0, limits.PUBLISH_ROWS_MAX), (limits.MIB, 63)])
def test_the_feed_reads_ahead_up_to_its_limit(size: int, rows_max: int) -> None:
    read = 0

    def counted() -> Iterator[Row]:
        nonlocal read
        for row in numbered(3 * limits.PUBLISH_ROWS_MAX):
            read += 1
            yield row._replace(size=size)

    async def take_one_chunk() -> None:
        chunks = RowFeed(counted()).chunks(1)
        await anext(chunks)
        await asyncio.to_thread(wait_until, lambda: read > rows_max, "the feed reads ahead")
        assert read <= rows_max + 2

    asyncio.run(take_one_chunk())


def test_a_row_is_returned_before_the_next_one_exists() -> None:
    """A pipe that stays open does not hold back the rows that it has delivered."""
    more = threading.Event()

    def slow() -> Iterator[Row]:
        yield Row(1, "first")
        more.wait(WAIT_MAX_S)
        yield Row(2, "second")

    async def read() -> list[list[Row]]:
        chunks = RowFeed(slow()).chunks()
        first = await anext(chunks)
        more.set()
        return [first, *[chunk async for chunk in chunks]]

    assert asyncio.run(read()) == [[Row(1, "first")], [Row(2, "second")]]
