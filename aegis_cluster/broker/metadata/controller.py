"""Appends commands to the metadata log and answers once they are committed."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.cluster.controller import missing_finalize_command
from aegis_cluster.cluster.metadata import CODEC
from aegis_cluster.errors import AegisError, NotLeader, Refused
from aegis_cluster.ids import METADATA_LOG, LogIndex
from aegis_cluster.wire.batch import batch_header, encode_batch

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable

    Decide = Callable[[MetadataTable], Command | list[Command] | None]
    Answer = Callable[[Command | AegisError | None, LogIndex], None]


class Controller:
    """Decides on changes of the metadata while this shard is the controller."""

    def __init__(self, env: Environment) -> None:
        self._env = env

    def pending_logs(self) -> int:
        """Return the number of new partitions whose commands are not committed yet."""
        partition = self._env.partitions.get(METADATA_LOG)
        if partition is None or not partition.is_ready_leader:
            return 0
        state_machine = partition.state.of(MetadataStateMachine)
        return state_machine.ahead.next_log_id - state_machine.table.next_log_id

    def submit(self, decide: Decide, answer: Answer) -> None:
        """Decide on one request and append the resulting command.

        `answer` is called once the decision is committed. It gets the command, None for no change,
        or the error, and the index that the decision depends on. Of several commands it gets the
        last; if the controller fails, only the first few may be committed.
        """
        partition = self._env.partitions.get(METADATA_LOG)
        if partition is None:
            answer(NotLeader("This shard is not the controller.", leader=None), LogIndex(0))
            return
        if not partition.is_ready_leader:
            answer(partition.not_leader(), LogIndex(0))
            return
        state_machine = partition.state.of(MetadataStateMachine)
        is_proposer = False
        result: Command | Refused | None = None
        try:
            # A new cluster's log begins with its finalized release (like Kafka's metadata version),
            # which decisions depend on. `ahead` is the metadata with all uncommitted commands.
            if raised := missing_finalize_command(state_machine.ahead, self._env.context.finalized):
                _append(partition, raised)
            for command in as_commands(decide(state_machine.ahead)):
                _append(partition, command)
                result = command
                is_proposer = True
        except Refused as refusal:
            result = refusal
        index = state_machine.ahead.index
        partition.on_commit(
            index,
            lambda: answer(result, index),
            lambda error: answer(error, index),
            is_proposer=is_proposer,
        )


def as_commands(decision: Command | list[Command] | None) -> list[Command]:
    if decision is None:
        return []
    return decision if isinstance(decision, list) else [decision]


def _append(partition: Partition, command: Command) -> None:
    batch = encode_batch([(partition.time.now(), None, CODEC.encode(command), [])])
    index = partition.append(batch, batch_header(batch)).index
    partition.state.of(MetadataStateMachine).appended(index, command)
