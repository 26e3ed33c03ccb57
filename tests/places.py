"""The places in which a test with an engine runs: simulated nodes, embedded, or real nodes.

A folder's fixture `place` says which of them its tests use, and the marks here choose for one test.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.event_loop import SimulatedLoop
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterator
    from pathlib import Path

    from aegis_cluster.testing.world import World

    Run = Callable[[Callable[[StreamingEngine], Awaitable[Any]]], Any]

ON_REAL_NODES = pytest.param("cluster", marks=[pytest.mark.processes, pytest.mark.timeout(300)])

in_simulated_time = pytest.mark.parametrize("place", ["simulated"], indirect=True)
"""For a test with locks, sessions or deadlines that end, or that a slow machine would let end."""
with_real_threads = pytest.mark.parametrize("place", ["embedded", ON_REAL_NODES], indirect=True)
"""For a test of what the simulator replaces: threads, and the event loops of asyncio."""
everywhere = pytest.mark.parametrize(
    "place", ["simulated", "embedded", ON_REAL_NODES], indirect=True
)
"""For the main test of a feature, so that CI sees it work over real sockets."""


class Place(ABC):
    @abstractmethod
    def new_engine(self) -> StreamingEngine:
        """An engine that is not open yet. All engines of a place have the same data."""

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine that uses these engines."""
        return asyncio.run(work)

    def run_with_engine(self, work: Callable[[StreamingEngine], Awaitable[Any]]) -> Any:
        """Open an engine, pass it to an async function, and close it."""

        async def opened() -> Any:
            async with asyncio.timeout(2 * WAIT_MAX_S), self.new_engine() as engine:
                return await work(engine)

        return self.run(opened())


@dataclass
class Embedded(Place):
    directory: Path

    def new_engine(self) -> StreamingEngine:
        return StreamingEngine.open(self.directory, request_timeout=WAIT_MAX_S)


@dataclass
class RealCluster(Place):
    bootstrap: str

    def new_engine(self) -> StreamingEngine:
        return StreamingEngine.connect(self.bootstrap, request_timeout=WAIT_MAX_S)


@dataclass
class SimulatedCluster(Place):
    world: World

    def new_engine(self) -> StreamingEngine:
        # A real event loop would dial the same addresses on this machine.
        assert isinstance(asyncio.get_running_loop(), SimulatedLoop), "use place.run"
        return StreamingEngine.connect(self.world.bootstrap, request_timeout=WAIT_MAX_S)

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self.world.run(work)


def place_for(request: pytest.FixtureRequest, default: str = "") -> Iterator[Place]:
    """The body of a fixture `place`. Only real nodes have the data of other tests."""
    match getattr(request, "param", default):
        case "simulated":
            with simulated() as world:
                yield SimulatedCluster(world)
        case "embedded":
            yield Embedded(request.getfixturevalue("tmp_path") / "data")
        case "cluster":
            yield RealCluster(request.getfixturevalue("cluster_address"))


def run_simulated(work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that needs no cluster, as `asyncio.run` does, but in simulated time."""
    with simulated(nodes=0) as world:
        return world.run(work)
