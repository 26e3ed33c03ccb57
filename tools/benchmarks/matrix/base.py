"""The inputs of the matrix, and what it asks of an interface."""

from __future__ import annotations

import json
import random
import statistics
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.figures import WrongCount

if TYPE_CHECKING:
    from contextlib import ExitStack

type Tickets = list[dict[str, Any]]
type Call = Callable[[], Any]
"""Does the work once, and returns the number of tickets that it has written or read."""

FEATURES: Final = {
    "publish": "Publish",
    "read": "Read",
    "append": "Append events",
    "load": "Load a stream",
    "enqueue": "Enqueue a task",
    "sql": "SQL",
}
SIZES: Final = (1, 1_000)
SQL_COPIES: Final = 20
"""A query reads so many copies of the tickets."""
QUERY: Final = "SELECT status, count(*) AS n, avg(hours) AS hours FROM {} GROUP BY 1"
CALLS_MIN: Final = 3
_WORDS: Final = ("refund", "login", "größe", "invoice", "請求書", "slow", "the", "again", "fails")


def tickets(count: int) -> Tickets:
    """Return support tickets of about 300 bytes, with text, numbers, a list and an object."""
    rng = random.Random(count)
    return [
        {
            "ticket": number,
            "status": rng.choice(("open", "waiting", "closed")),
            "hours": rng.uniform(0, 90),
            "text": " ".join(rng.choices(_WORDS, k=rng.randrange(5, 40))),
            "tags": rng.sample(_WORDS, rng.randrange(4)),
            "customer": {"name": f"c{rng.randrange(10**6)}", "pays": rng.random() < 0.5},
        }
        for number in range(count)
    ]


def new_name() -> str:
    return f"t{uuid.uuid4().hex[:12]}"


def file_with(values: list[Any]) -> str:
    lines = "".join(f"{json.dumps(value)}\n" for value in values)
    Path(name := f"{new_name()}.jsonl").write_text(lines, encoding="utf-8")
    return name


class Interface:
    """A way to use the product. For each of `FEATURES` that it offers, it has a method that gets
    tickets, prepares what it needs, and returns a `Call`.

    address: of the cluster, or of a directory.
    """

    def __init__(self, address: str, opened: ExitStack) -> None:
        self.address = address

    def measure(self, seconds: float) -> dict[str, float]:
        """Return the median time of each case, in µs. Raises `WrongCount`."""
        medians = {}
        for feature in filter(lambda name: hasattr(self, name), FEATURES):
            for size in SIZES:
                call = getattr(self, feature)(tickets(size))
                counts, times = zip(*self.repeat(call, seconds), strict=True)
                if {*counts} != {size * (SQL_COPIES if feature == "sql" else 1)}:
                    raise WrongCount(f"{feature} of {size} tickets has counted {min(counts)}.")
                medians[f"{feature} {size}"] = statistics.median(times[1:]) * 1e6
        return medians

    def repeat(self, call: Call, seconds: float) -> list[tuple[int, float]]:
        """Return the result and the time of each call. The first one only warms up."""
        done: list[tuple[int, float]] = []
        until = time.perf_counter() + seconds
        while (begun := time.perf_counter()) < until or len(done) <= CALLS_MIN:
            done.append((call(), time.perf_counter() - begun))
        return done
