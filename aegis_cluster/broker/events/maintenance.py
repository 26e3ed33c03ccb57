"""Flushes and merges the LSM trees of event stores in the background.

The trees hold the versions and settings of streams. A `TableStorage` connects those of one
partition to their runs (SSTables), and to the shard's memory budget.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.events.backing import RowBudget, TableStorage
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.errors import Corruption

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.integrity import Integrity
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.storage.log.partition_log import PartitionLog
    from aegis_cluster.storage.shard.run_files import RunFiles

SNAPSHOT_ROWS = 32_768
"""A snapshot is due when this many rows were written. It bounds the work that a start repeats, and
lets merged runs be deleted."""
STEPS_PER_TICK: Final = 2
"""The number of partitions that write or merge in one tick."""
_CHECKS_PER_TICK: Final = 64


class TableMaintenance:
    """The tables of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self.budget = RowBudget(env.context.memory_share)
        env.registry.register(tick=self._tick)

    def attach(self, partition: Partition) -> None:
        """Connect a replica to its files, before its snapshot is loaded."""
        store = self._env.store
        for state_machine in partition.state.auxiliary_machines.values():
            if isinstance(state_machine, EventStateMachine):
                files = store.logs.get(partition.log_id).runs
                backing = TableStorage(
                    partition.log_id,
                    files,
                    self.budget,
                    may_write=self._may_write,
                    can_spare=store.space.can_spare,
                    on_damage=partial(_report_damage, partition.integrity, partition.log, files),
                    on_failure=partial(store.health.fail, f"runs of log {partition.log_id}"),
                )
                state_machine.attach(backing)

    def _may_write(self) -> bool:
        return not self._env.store.space.is_full

    def removed(self, partition: Partition) -> None:
        self.budget.remove(partition.log_id)

    def _tick(self) -> None:
        due = self.budget.due
        steps = 0
        for log_id in list(islice(due, _CHECKS_PER_TICK)):
            del due[log_id]
            partition = self._env.partitions.get(log_id)
            if partition is None:
                self.budget.remove(log_id)
            elif self._maintain(partition):
                due[log_id] = None
                steps += 1
                if steps == STEPS_PER_TICK:
                    return

    def _maintain(self, partition: Partition) -> bool:
        """Do one step, and return whether more is due."""
        state_machine = partition.state.of(EventStateMachine)
        backing = state_machine.backing
        if backing is None or not partition.integrity.is_usable:
            return False
        has_more = False
        with suppress(Corruption):  # it was reported, and the replica will be rebuilt
            has_more = state_machine.maintain()
        if backing.unsaved_rows >= SNAPSHOT_ROWS:
            partition.want_snapshot()
            return True
        return has_more


def _report_damage(
    integrity: Integrity, log: PartitionLog, files: RunFiles, error: Corruption
) -> None:
    if integrity.is_closed:
        return
    if integrity.is_alone and log.first_index == 1 and "path" in error.details:
        files.set_aside(str(error.details["path"]))  # the next start computes the state again
    integrity.record_corruption(error)
