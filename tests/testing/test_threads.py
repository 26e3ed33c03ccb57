"""A helper thread can be interrupted at any line while segments of its log are deleted."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from aegis_cluster.errors import InvariantBroken, OffsetOutOfRange, invariant
from aegis_cluster.ids import LogIndex
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.testing.simulator.scheduler import SECOND, Scheduler
from aegis_cluster.testing.simulator.threads import ThreadPreemption
from tests.planted import assert_found, fails, replacing
from tests.storage.support import commit_round, frames_after, run_checkpoint
from tests.storage.test_log import LOG_ID, NO_CACHE, a_log

if TYPE_CHECKING:
    from collections.abc import Callable

    import pytest

LINES = 80


def read_while_segments_go(line: int, patch: pytest.MonkeyPatch) -> int:
    """Read the log's first frame, and delete it when the job has reached this line. Return the
    number of interruptions."""
    disk, store, log = a_log(NO_CACHE)
    store.append(LOG_ID, frames_after(log, 40, size=900))
    commit_round(store)
    run_checkpoint(store)
    scheduler = Scheduler()
    interruptions = ThreadPreemption(scheduler, random.Random(1), share=1.0)
    patch.setattr("aegis_cluster.testing.simulator.threads.int", lambda _: line, raising=False)
    node: Any = SimpleNamespace(disk=disk, run_catching_crash=lambda _, call, *rest: call(*rest))
    process: Any = SimpleNamespace(node=node, number=0, up=True, boot=1, holds_lock=False)
    process.paused = False

    def job() -> None:
        try:
            assert log.read(LogIndex(1), LogIndex(3), 1 << 20).first == 1
        except OffsetOutOfRange:
            assert log.first_index > 1

    interruptions.run(process, job)
    store.drop_before(LOG_ID, LogIndex(30))
    scheduler.run(10 * SECOND)
    return interruptions.count


def test_an_interrupted_read_is_either_whole_or_out_of_range(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert sum(read_while_segments_go(line, monkeypatch) for line in range(1, LINES)) > 10


def test_a_planted_mistake_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mistake reads the start of the log twice, and its invariant fails if that has changed."""
    right: Callable[..., Any] = PartitionLog.plan_read

    def plan_read(self: PartitionLog, first: LogIndex, last: LogIndex, bytes_max: int) -> Any:
        if first >= self.first_index:
            self.out_of_range(first, last)
            oldest = self.segments[0].base_index
            invariant(first >= oldest, "a segment holds every index kept", index=first)
        return right(self, first, last, bytes_max)

    is_found = fails(lambda line: read_while_segments_go(line, monkeypatch), InvariantBroken)
    assert_found(replacing(PartitionLog, "plan_read", plan_read), is_found, range(1, LINES))
