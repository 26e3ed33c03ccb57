"""A processor that is written with Python functions, over the flights.

It keeps the flights that have left, maps each to its delay, and sums the delays of each week: by
aircraft, which is the topic's key, and by carrier, which needs a repartition topic. Its committed
results must equal a plain computation.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import time
from collections import Counter
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.stream import StreamProcessor, Sum
from tools.benchmarks import windows
from tools.benchmarks.flights import flights
from tools.benchmarks.system import LOOK_S, RATE, RECORDS, new_name, rate_since

if TYPE_CHECKING:
    from tools.benchmarks.ours import Ours
    from tools.benchmarks.system import Figures, Work

RECORDS_S: Final = 400_000
"""For each second of a turn."""
WEEK, GRACE = timedelta(days=7), timedelta(days=1)
LAST_YEAR: Final = 2013


def of_year(year: int) -> list[dict[str, Any]]:
    """The flights as if they were of this year, so that event time goes on."""
    return [
        flight | {"year": year, "time_hour": f"{year}{flight['time_hour'][4:]}"}
        for flight in flights()
    ]


def build(processor: StreamProcessor, source: str, sink: str, by: str) -> None:
    delays = (
        processor.source(source, timestamp="time_hour")
        .filter(lambda flight: flight["dep_delay"] is not None)
        .map(lambda flight: {"carrier": flight["carrier"], "minutes": max(flight["dep_delay"], 0)})
    )
    if by == "carrier":
        delays = delays.key_by(lambda delay: delay["carrier"])
    delays.window(WEEK, grace=GRACE).aggregate(Sum(lambda delay: delay["minutes"])).sink(sink)


def wanted(all_flights: list[dict[str, Any]], by: str) -> list[windows.Result]:
    sums: Counter[tuple[int, str]] = Counter()
    week_s = int(WEEK.total_seconds())
    for flight in all_flights:
        if flight["dep_delay"] is not None:
            start = int(datetime.fromisoformat(flight["time_hour"]).timestamp()) // week_s * week_s
            sums[start, flight[by]] += max(flight["dep_delay"], 0) * 100
    return sorted(sums.items())


@asynccontextmanager
async def delays(system: Ours, seconds: float) -> Work:
    years = max(2, math.ceil(RECORDS_S * seconds / len(flights())))
    await system.create(source := new_name(), 3)
    written = []
    for year in range(LAST_YEAR - years + 1, LAST_YEAR + 1):
        some = of_year(year)
        await system.write_keyed(source, [flight["tailnum"] or "" for flight in some], some)
        written += some
    count = len(written)
    expected = {by: wanted(written, by) for by in ("tailnum", "carrier")}
    del written, some

    async def rate(by: str) -> float:
        """The clock runs from the end of the first tenth until all results are committed."""
        await system.create(sink := new_name(), 3)
        processor = StreamProcessor(system.stage.engine, sink, state_dir=system.stage.directory)
        build(processor, source, sink, by)
        async with await processor.start() as running:
            while (before := running.stats.processed) < count // 10:  # noqa: ASYNC110 - no event
                await asyncio.sleep(LOOK_S / 4)
            # The previous release always closes windows, and has no option for it.
            has_option = "close_windows" in inspect.signature(running.finish).parameters
            options: dict[str, Any] = {"close_windows": True} if has_option else {}
            begun = time.perf_counter()
            await running.finish(**options)
            figures = rate_since(begun, count - before)
        windows.check(await windows.results_in(system, sink), expected[by])
        return figures[RATE]

    async def turn() -> Figures:
        return {RATE: await rate("tailnum"), "carrier": await rate("carrier"), RECORDS: 2 * count}

    yield turn
