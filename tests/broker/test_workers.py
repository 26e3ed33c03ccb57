"""The owner of a helper thread judges its results; an exception in a job ends the owner's turn."""

from __future__ import annotations

import select
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.network.workers import Workers
from aegis_cluster.errors import CorruptLog, InvariantBroken, invariant
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def workers() -> Iterator[Workers]:
    pool = Workers("read")
    yield pool
    pool.close()


def drain(workers: Workers) -> None:
    assert select.select([workers.fd], [], [], WAIT_MAX_S)[0], "a result comes"
    workers.drain()


def test_an_error_that_a_job_returns_is_a_result(workers: Workers) -> None:
    """Damage found by a read is repaired from other replicas and must not stop the shard."""
    found: list[Any] = []
    error = CorruptLog("a segment is damaged")
    workers.submit("read", lambda: error, found.append)
    drain(workers)
    assert found == [error]


def test_an_exception_in_a_job_is_raised_by_drain(workers: Workers) -> None:
    found: list[Any] = []

    def job() -> None:
        raise OSError("no such disk")

    workers.submit("read", job, found.append)
    with pytest.raises(OSError, match="no such disk"):
        drain(workers)
    assert not found


def test_a_broken_invariant_in_a_job_stops_the_owner_and_not_the_thread(
    workers: Workers,
) -> None:
    found: list[Any] = []
    workers.submit("read", lambda: invariant(False, "a fact that holds"), found.append)
    with pytest.raises(InvariantBroken, match="a fact that holds"):
        drain(workers)
    workers.submit("read", lambda: "alive", found.append)
    drain(workers)
    assert found == ["alive"]
