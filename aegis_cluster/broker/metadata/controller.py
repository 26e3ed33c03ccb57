"""Appends commands to the metadata log and answers once they are committed.

The *controller* is the shard that leads `__cluster/0`. All other shards refuse, and name the
leader.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.metadata.fold import MetadataFold
from aegis_cluster.cluster.metadata import CODEC
from aegis_cluster.errors import AegisError, NotLeader, Refused
from aegis_cluster.ids import METADATA_LOG, LogIndex
from aegis_cluster.wire.batch import batch_header, encode_batch

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable

    Decide = Callable[[MetadataTable], Command | None]
    Answer = Callable[[Command | AegisError | None, LogIndex], None]


class Controller:
    """Decides on changes of the metadata while this shard is the controller."""

    def __init__(self, env: Environment) -> None:
        self._env = env

    def pending_logs(self) -> int:
        """Return the number of new partitions whose commands are not committed yet."""
        partition = self._env.partitions.get(METADATA_LOG)
        if partition is None or not partition.serving:
            return 0
        fold = partition.state.of(MetadataFold)
        return fold.ahead.next_log_id - fold.table.next_log_id

    def submit(self, decide: Decide, answer: Answer) -> None:
        """Decide on one request and append the resulting command.

        `answer` is called once the decision is committed. It gets the command, None for no change,
        or the error, and the index that the decision depends on.
        """
        partition = self._env.partitions.get(METADATA_LOG)
        if partition is None:
            answer(NotLeader("This shard is not the controller.", leader=None), LogIndex(0))
            return
        if not partition.serving:
            answer(partition.not_leader(), LogIndex(0))
            return
        fold = partition.state.of(MetadataFold)
        index, own = fold.ahead.index, False
        result: Command | Refused | None
        try:
            result = decide(fold.ahead)
            if result is not None:
                now_ms = partition.time.now()
                batch = encode_batch([(now_ms, None, CODEC.encode(result), [])])
                index, own = partition.append(batch, batch_header(batch)).index, True
                fold.appended(index, result)
        except Refused as refusal:
            result = refusal
        partition.on_commit(
            index, lambda: answer(result, index), lambda error: answer(error, index), own=own
        )
