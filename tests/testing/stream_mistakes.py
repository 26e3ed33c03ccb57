"""Mistakes to plant in stream processors, one at a time. A workload must find each.

Each function patches methods during one test, as in `tests.chaos.mistakes`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from aegis_cluster.client.read.stored_order import SourceEnds
from aegis_cluster.stream.operators.window_steps import WindowingStep
from aegis_cluster.stream.runtime import state_files
from aegis_cluster.stream.runtime.active_tasks import ActiveTasks
from aegis_cluster.stream.runtime.commits import Committer
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores import changelog
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from aegis_cluster.stream.stores.state import NEVER, TaskState
from aegis_cluster.stream.topology import Topology
from aegis_cluster.wire import fingerprint

if TYPE_CHECKING:
    from collections.abc import Mapping

    import pytest

    from aegis_cluster.client.message import PartitionOffsets


# ---- event time


def one_record_dated_ahead_makes_all_others_late(patch: pytest.MonkeyPatch) -> None:
    """After one record from a device with a fast clock, all correct records are dropped."""
    patch.setattr(Task, "_bound", lambda *_: None)


def a_window_closes_without_its_grace(patch: pytest.MonkeyPatch) -> None:
    right = WindowingStep.__init__

    def begin(self: WindowingStep, *what: Any) -> None:
        right(self, *what)
        self._grace = 0

    patch.setattr(WindowingStep, "__init__", begin)


# ---- commits


def positions_are_committed_before_results(patch: pytest.MonkeyPatch) -> None:
    """A worker that dies between the two commits loses the results of these positions."""
    right = Committer._transact

    async def send(self: Committer) -> Any:
        async with self._producer.transaction(self._subscriber) as transaction:
            await transaction.send_offsets(self._subscriber, unmoved=True)
        return await right(self)

    patch.setattr(Committer, "_transact", send)


def a_refused_transaction_stays_in_the_state(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ActiveTasks, "go_back", ActiveTasks.begin_cycle)


# ---- state that comes back


def a_recovered_position_is_one_too_far(patch: pytest.MonkeyPatch) -> None:
    right = Task._load

    def load(self: Task) -> None:
        right(self)
        self.position += self.position > 0

    patch.setattr(Task, "_load", load)


def a_checkpoint_is_one_too_far(patch: pytest.MonkeyPatch) -> None:
    """A worker that gets the task back skips the first change that another worker has made."""
    right = SqliteStore.commit

    def commit(self: SqliteStore, checkpoint=None, known_ms=None, seen=0) -> None:
        of_any_frame = fingerprint.of_time(fingerprint.time_of(seen))  # or the check would notice
        right(self, checkpoint and checkpoint + 2, known_ms, of_any_frame)  # past the marker

    patch.setattr(SqliteStore, "commit", commit)


def a_task_goes_on_with_the_state_that_it_left(patch: pytest.MonkeyPatch) -> None:
    """The worker ignores the changes that another worker has made in the meantime."""
    right = state_files.restore

    async def restore(cluster: Any, place: Any, store: SqliteStore, *what: Any) -> None:
        if not store.checkpoint:
            await right(cluster, place, store, *what)

    patch.setattr(state_files, "restore", restore)


def a_restore_misses_the_newest_change(patch: pytest.MonkeyPatch) -> None:
    right = SqliteStore.load

    def load(self: SqliteStore, rows: Mapping[bytes, bytes | None], *what: Any) -> None:
        right(self, dict(list(rows.items())[:-1]), *what)

    patch.setattr(SqliteStore, "load", load)


def a_restore_ends_at_the_first_open_transaction(patch: pytest.MonkeyPatch) -> None:
    """The restored state lacks the changes that are committed after that point."""
    right = changelog.list_offsets

    async def list_offsets(*what: Any) -> dict[int, PartitionOffsets]:
        found = await right(*what)
        return {
            number: replace(offsets, high_watermark=offsets.last_stable_offset)
            for number, offsets in found.items()
        }

    patch.setattr(changelog, "list_offsets", list_offsets)


def what_was_deleted_comes_back(patch: pytest.MonkeyPatch) -> None:
    """The changelog lacks the deletion, so another worker opens windows again that were sent."""
    patch.setattr(TaskState, "delete", lambda self, key: self._store.delete(key))


# ---- joins with tables, which the workload `joins` must find


def a_join_pairs_in_the_order_of_arrival(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Topology, "ordered", property(lambda self: {}))


def a_source_passes_a_stamp_before_it_has_read_its_backlog(patch: pytest.MonkeyPatch) -> None:
    right = SourceEnds.reached
    patch.setattr(SourceEnds, "reached", lambda self, at: right(self, dict.fromkeys(at, NEVER)))


def an_idle_source_holds_a_join_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SourceEnds, "reached", lambda self, positions: {})
