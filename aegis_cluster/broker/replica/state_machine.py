"""The interface of the state machines that services keep in a partition's state.

They apply frames: either the records, or the annotation, which is a frame's metadata. A POSITION
frame has only metadata. Their snapshots consist of slices (chunks), which may refer to runs
(SSTables).
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

if TYPE_CHECKING:
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.storage.types import RunRef
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Marker


class LocalState(NamedTuple):
    """A state for a replica's own snapshot, whose slices refer to runs in its directory."""

    slices: Iterator[list[Any]]
    runs: tuple[RunRef, ...]


@runtime_checkable
class UsesRuns(Protocol):
    """A state machine that keeps most of its state on disk."""

    def local_state(self) -> LocalState: ...


class SliceLoader(NamedTuple):
    """Loads the slices of one state machine, which changes only on `finish`.

    local_state: if the loader writes runs, this returns what to store in the place of its slices.
    """

    add: Callable[[list[Any]], None]
    finish: Callable[[], None]
    local_state: Callable[[], LocalState] | None = None


class RestorePoint(NamedTuple):
    """The end of a log that is restored from a backup, and the new cluster's producer ids."""

    offset: int
    time_ms: int
    new_producer_id: Callable[[], ProducerId]


class StateMachine(Protocol):
    """A state machine that a service keeps for a partition.

    Those without transactions or uncommitted state inherit the methods for them, which do nothing.
    The methods for restores have no default, since a forgotten one would go unnoticed.
    """

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        """Apply one committed frame.

        data: its batch or, for those in `PartitionState.auxiliary_machines`, its annotation.
        batch: None for a frame without records.
        """

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        """Handle the end of a transaction that includes this log."""
        return

    def leadership_lost(self) -> None:
        """Discard the uncommitted state."""
        return

    @abstractmethod
    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        """Return the producers and epochs that have anything but records pending here."""

    @abstractmethod
    def restored(self, restore: RestorePoint) -> bytes | None:
        """Stop waiting for the clients of the cluster whose backup is restored.

        The state of an internal topic changes in place. Other state returns the payload of a
        POSITION frame that changes it, because a replica that joins later computes it from the
        frames.
        """

    def slices(self) -> Iterator[list[Any]]:
        """Yield the state as it is at the time of the call, in chunks for a `SliceLoader`."""

    def loader(self) -> SliceLoader: ...
