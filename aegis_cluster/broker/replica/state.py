"""The state that a partition builds from its committed frames.

Every replica applies the same frames in index order. Only the leader can also use uncommitted ones
(see `producers`). The whole state can be written to a snapshot and read again in *slices*. These
are chunks of limited size that all belong to the same moment, so a large state never delays the
shard's loop.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster import versions
from aegis_cluster.broker.replica.fence import FENCE, GrowthFence
from aegis_cluster.broker.replica.import_end import IMPORT_END, ImportEnd
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.replica.remote_log import REMOTE, RemoteLog
from aegis_cluster.broker.replica.settled import SETTLED, CompactionStateMachine
from aegis_cluster.broker.replica.state_machine import UsesRuns
from aegis_cluster.errors import CorruptLog, NotLeader, PeerViolation
from aegis_cluster.ids import RecordOffset
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.wire.layout import CONTROL_BIT
from aegis_cluster.wire.markers import decode_marker

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import SliceLoader, StateMachine
    from aegis_cluster.storage.types import RunRef
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader

F = TypeVar("F", bound="StateMachine")

SNAPSHOT_VERSION: Final = versions.SNAPSHOT_STATES.newest
PRODUCERS: Final = "producers"
ABORTED: Final = "aborted"
MAIN_STATE: Final = "fold"  # as snapshots have it since release 0.1


class PartitionState:
    """The whole state of one partition: its producers and the state machines of services.

    state_machine: applies the records of the cluster's own topics.
    noted: the state machines for the frames' annotations (metadata), by their names in a snapshot.
    """

    def __init__(
        self,
        state_machine: StateMachine | None = None,
        noted: Mapping[str, StateMachine] | None = None,
    ) -> None:
        self.producers = ProducerTable()
        self.state_machine = state_machine
        self.settled = CompactionStateMachine(self.producers)
        self.fence = GrowthFence()
        self.import_end = ImportEnd()
        self.remote = RemoteLog()
        common: dict[str, StateMachine] = {
            SETTLED: self.settled,
            FENCE: self.fence,
            IMPORT_END: self.import_end,
            REMOTE: self.remote,
        }
        self.auxiliary_machines: Mapping[str, StateMachine] = {**noted, **common} if noted else {}
        self.state_machines = (
            {**self.auxiliary_machines, MAIN_STATE: state_machine}
            if state_machine is not None
            else self.auxiliary_machines
        )
        """All state machines, in the order of a snapshot."""
        self.may_end_with_marker = True

    def of(self, kind: type[F]) -> F:
        """Return the state machine of this type. Raises `NotLeader` if the partition has none."""
        for state_machine in self.state_machines.values():
            if isinstance(state_machine, kind):
                return state_machine
        raise NotLeader("This partition is of another kind; ask for metadata.")

    def apply(
        self,
        header: FrameHeader,
        batch: BatchHeader,
        payload: memoryview,
        annotation: memoryview | None = None,
    ) -> None:
        """Apply one committed DATA frame."""
        if annotation:
            self.apply_annotation(header, batch, annotation)
        self.may_end_with_marker = batch.attributes & CONTROL_BIT != 0
        if self.may_end_with_marker:
            self._end_transaction(header, batch, payload)
            return
        self.producers.apply(
            batch,
            index=header.index,
            offset=RecordOffset(batch.base_offset),
            time_ms=header.time_ms,
        )
        if self.state_machine is not None:
            self.state_machine.apply(header, batch, payload)

    def apply_annotation(
        self, header: FrameHeader, batch: BatchHeader | None, annotation: memoryview
    ) -> None:
        """Apply the annotation of a frame, or the payload of a frame without records."""
        for state_machine in self.auxiliary_machines.values():
            state_machine.apply(header, batch, annotation)

    def apply_log_start(self, start: RecordOffset) -> None:
        self.producers.forget_below(start)
        self.remote.apply_log_start(start)

    def _end_transaction(
        self, header: FrameHeader, batch: BatchHeader, payload: memoryview
    ) -> None:
        marker = decode_marker(payload)
        offset = RecordOffset(batch.base_offset)
        time_ms = header.time_ms if self.settled.timed_since_ms else 0
        self.producers.end_transaction(marker, index=header.index, offset=offset, time_ms=time_ms)
        for state_machine in self.state_machines.values():
            state_machine.transaction_ended(header, marker)

    def leadership_lost(self) -> None:
        """Discard the uncommitted state."""
        self.producers.drop_overlay()
        for state_machine in self.state_machines.values():
            state_machine.leadership_lost()

    def slices(self) -> Iterator[bytes]:
        """Yield the state as it is at the time of the call. Each slice is encoded on demand."""
        return self._with_producers(
            {name: state_machine.slices() for name, state_machine in self.state_machines.items()}
        )

    def local_slices(self) -> tuple[Iterator[bytes], tuple[RunRef, ...]]:
        """Return the slices for this replica's own snapshot, and the runs (SSTables) that they
        refer to."""
        parts: dict[str, Iterator[list[Any]]] = {}
        runs: tuple[RunRef, ...] = ()
        for name, state_machine in self.state_machines.items():
            if isinstance(state_machine, UsesRuns):
                local = state_machine.local_state()
                parts[name] = local.slices
                runs += local.runs
            else:
                parts[name] = state_machine.slices()
        return self._with_producers(parts), runs

    def _with_producers(self, parts: Mapping[str, Iterator[list[Any]]]) -> Iterator[bytes]:
        first = {PRODUCERS: self.producers.slices(), ABORTED: self.producers.aborted_slices()}
        return _encoded({**first, **parts})

    def loader(self) -> StateLoader:
        """Return a loader for the slices of a state that will replace this one."""
        self.may_end_with_marker = True
        return StateLoader(
            self.producers,
            {n: state_machine.loader() for n, state_machine in self.state_machines.items()},
        )


def _encoded(parts: Mapping[str, Iterator[list[Any]]]) -> Iterator[bytes]:
    for kind, chunks in parts.items():
        for chunk in chunks:
            yield pack_body([SNAPSHOT_VERSION, kind, chunk])


class StateLoader:
    """Loads the slices of a snapshot; see `PartitionState.loader`."""

    def __init__(self, producers: ProducerTable, loaders: Mapping[str, SliceLoader]) -> None:
        self._old_producers = producers
        self._producers = ProducerTable(memory=producers.memory)
        self._loaders = loaders

    def add(self, data: bytes) -> bool:
        """Load the next slice. Raises `CorruptLog` if it is malformed.

        Returns whether a snapshot of this state needs the slice, besides `local_slices`.
        """
        try:
            version, kind, chunk = unpack_body(data)
            if version > SNAPSHOT_VERSION:
                raise CorruptLog(
                    f"A snapshot has version {version}; this release reads up to"
                    f" {SNAPSHOT_VERSION}. Run a newer aegis-cluster."
                )
            if kind == PRODUCERS:
                self._producers.add(chunk)
            elif kind == ABORTED:
                self._producers.add_aborted(chunk)
            elif kind in self._loaders:
                self._loaders[kind].add(chunk)
                return self._loaders[kind].local_state is None
            else:
                raise ValueError(f"this partition keeps no {kind!r}")
        except (TypeError, ValueError, KeyError, PeerViolation) as error:
            raise CorruptLog(f"A slice of a snapshot is malformed: {error}.") from error
        return True

    def local_slices(self) -> tuple[Iterator[bytes], tuple[RunRef, ...]]:
        """Return the slices that replace those whose rows went to runs, and these runs."""
        states = {
            name: loader.local_state()
            for name, loader in self._loaders.items()
            if loader.local_state is not None
        }
        runs = tuple([run for state in states.values() for run in state.runs])
        return _encoded({name: state.slices for name, state in states.items()}), runs

    def finish(self) -> None:
        """Replace the state, after the last slice."""
        self._old_producers.take_over(self._producers)
        for loader in self._loaders.values():
            loader.finish()
