"""The `store_run` fixture runs an async function with the event store of an embedded engine, or
of a simulated cluster for a test that is marked `in_simulated_time`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.event import EventStore
from tests.places import place_for

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from pathlib import Path

    from tests.places import Embedded, Place

    Run = Callable[[Callable[[EventStore], Awaitable[Any]]], Any]


@pytest.fixture
def place(request: pytest.FixtureRequest) -> Iterator[Place]:
    yield from place_for(request, "embedded")


@pytest.fixture
def engine_directory(place: Embedded) -> Path:
    return place.directory


@pytest.fixture
def store_run(place: Place) -> Run:
    """A test may call it several times: each call reopens the same data."""
    return lambda work: place.run_with_engine(
        lambda engine: work(EventStore(engine, "events-0", partitions=2))
    )
