"""The topology test driver handles errors and results as a running processor does."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from aegis_cluster.errors import AegisError
from aegis_cluster.limits import MESSAGE_BYTES_MAX
from aegis_cluster.stream import Count, ProcessingFailed, StreamProcessor
from aegis_cluster.testing import TopologyTestDriver

ODD: dict[str, Any] = {
    "key": lambda s: s.key_by(lambda v: object() if v == 2 else v).aggregate(Count()),
    "value": lambda s: s.map(lambda v: object() if v == 2 else 1).key_by(lambda _: 1).to_table(),
    "size": lambda s: s.map(lambda v: "x" * (MESSAGE_BYTES_MAX if v == 2 else 1)),
    "result": lambda s: s.map(lambda v: {v} if v == 2 else v),
}


@pytest.mark.parametrize("odd", ODD)
@pytest.mark.parametrize("on_error", ["skip", "dead_letter", "stop"])
def test_an_unsendable_result_fails_only_its_own_record(odd: str, on_error: str) -> None:
    app = StreamProcessor(None, "app", on_error=on_error)
    ODD[odd](app.source("in")).sink("out")
    driver = TopologyTestDriver(app)
    driver.pipe("in", 1)
    if on_error == "stop":
        with pytest.raises(ProcessingFailed):
            driver.pipe("in", 2)
        return
    for value in (2, 3):
        driver.pipe("in", value)
    assert len(driver.read("out")) == 2
    assert [m.payload for m in driver.read("app.dead")] == [2] * (on_error == "dead_letter")


def test_results_equal_what_a_consumer_would_read() -> None:
    kept: list[Any] = []
    app = StreamProcessor(None, "app")
    app.source("in").peek(kept.append).sink("out")
    driver = TopologyTestDriver(app)
    for key in ("k", b"\xff", None):
        driver.pipe("in", {"a": [1]}, key=key, timestamp=5)
        kept.pop()["a"].append(2)  # the processor changes its own object after it has sent it
        (message,) = driver.read("out")
        assert (message.key, message.payload, message.headers) == (key, {"a": [1]}, {})
        assert message.timestamp is not None
        assert message.timestamp.timestamp() == 5


async def double(value: int) -> int:
    await asyncio.sleep(0)
    return 2 * value


def test_the_driver_works_within_a_running_event_loop() -> None:
    app = StreamProcessor(None, "app")
    app.source("in").map(double).sink("out")
    driver = TopologyTestDriver(app)

    async def test() -> None:
        driver.pipe("in", 21)

    asyncio.run(test())
    assert [m.payload for m in driver.read("out")] == [42]


def test_an_error_within_a_running_event_loop_reaches_the_caller() -> None:
    app = StreamProcessor(None, "app")
    app.source("in").map(double).map(lambda value: 1 // value).sink("out")
    driver = TopologyTestDriver(app)

    async def test() -> None:
        with pytest.raises(AegisError, match="ZeroDivisionError"):
            driver.pipe("in", 0)

    asyncio.run(test())
