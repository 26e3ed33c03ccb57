"""What the comparison asks of a system: three nodes that run, and one connected client."""

from __future__ import annotations

import itertools
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, Protocol

from aegis_cluster.bench.figures import WrongCount

if TYPE_CHECKING:
    from collections.abc import (
        AsyncGenerator,
        AsyncIterator,
        Awaitable,
        Callable,
        Mapping,
        Sequence,
    )
    from signal import Signals

    from tools.benchmarks.orders import Form

NODES: Final = 3
LOOK_S: Final = 0.02
LINGER_MS: Final = 200
"""For writers of many records: the time in which a batch can fill. Both clients have 5 ms."""
RATE, RECORDS = "rate", "records"
"""The main figure of a turn, and the number by which its CPU time is divided."""
NODES_CPU: Final = "nodes_cpu_us"
"""The CPU time for a record in all processes but the client."""
SUMMED: Final = "distance"
"""The field that readers of dicts look at."""
_numbers = itertools.count()

type Figures = dict[str, float]
type Turn = Callable[[], Awaitable[Figures]]
type Work = AsyncIterator[Turn]
"""A context manager gets a system and the seconds of a turn. It prepares the input, yields the
function that does a turn, and then checks what all turns have left."""
type Record = tuple[str | None, Any, dict[str, str] | None]
"""A key, a value and headers."""
type Writer = Callable[[str, Load], Awaitable[None]]
"""Hands records for a topic to the client. It may return before they are stored."""


class Load:
    """Records, and their columns for the calls that take many. Those calls take no headers."""

    def __init__(self, records: Sequence[Record]) -> None:
        self.records = records
        self.values = [value for _, value, _ in records]
        keys = [key for key, _, _ in records]
        self.keys = keys if any(keys) else None
        self.size = sum(len(value) for value in self.values if isinstance(value, bytes))

    def __len__(self) -> int:
        return len(self.records)


class System(Protocol):
    """A cluster. One task at a time uses it."""

    writers: Mapping[str, Writer]
    """The client's ways to write, by the name of the row that measures them."""
    stop_signal: Signals
    """Lets a node hand over and end."""
    records_to_read: int
    """Of 100 bytes, for each second of a turn. Ours are more than a shard keeps in memory."""

    async def create(self, topic: str, partitions: int) -> None:
        """Create a topic with a replica on every node, and return when it is served."""

    async def delete(self, topic: str) -> None:
        """Delete a topic."""

    async def flush(self) -> None:
        """Return when everything that was written is acknowledged."""

    async def write_one(self, topic: str, record: Record) -> None:
        """Write a record, and return when it is acknowledged. Tries until then."""

    def read(self, topic: str, count: int) -> AsyncGenerator[int]:
        """Read `count` records from the start, and look at the value of each one.

        Yields the size of the values since the last time, every few thousand records.
        """

    async def stored(self, topic: str) -> int:
        """The number of records that the cluster has for the topic."""

    async def leader(self, topic: str) -> int:
        """Return the process of the node that leads partition 0, once all replicas are in sync.

        The process leads a process group, which has all processes of the node.
        """

    async def restart(self) -> None:
        """Start the nodes that have ended."""


class GroupSystem(System, Protocol):
    """A cluster with consumer groups, whose client also has the writers `lz4` and `dicts`."""

    def read(self, topic: str, count: int, group: str | None = None) -> AsyncGenerator[int]:
        """See `System.read`. With a group, its only member reads, and commits by itself."""

    def read_dicts(self, topic: str, count: int, group: str) -> AsyncGenerator[int]:
        """The same for decoded JSON, with the sums of `SUMMED` in place of sizes."""

    async def write_orders(self, topic: str, load: Load, form: Form) -> None:
        """Hand typed records to the client, with one call for each."""

    def read_orders(self, topic: str, count: int, form: Form) -> AsyncGenerator[int]:
        """Read typed records without a group, and yield the sums of their points."""


def new_name() -> str:
    return f"peers{next(_numbers)}"


@asynccontextmanager
async def new_topic(system: System, partitions: int = 3) -> AsyncIterator[str]:
    await system.create(topic := new_name(), partitions)
    yield topic
    await system.delete(topic)


def rate_since(begun: float, records: int) -> Figures:
    return {RATE: records / (time.perf_counter() - begun), RECORDS: records}


def check(what: str, have: int, wanted: int) -> None:
    if have != wanted:
        raise WrongCount(f"There are {have} {what} instead of {wanted}.")
