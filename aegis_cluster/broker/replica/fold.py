"""The interface of the state machines that services keep in a partition's state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Marker


class FoldLoader(NamedTuple):
    """Loads the slices of one state machine, which changes only on `finish`."""

    add: Callable[[list[Any]], None]
    finish: Callable[[], None]


class Fold(Protocol):
    """A state machine that a service keeps for a partition.

    Those without transactions or uncommitted state inherit the methods for them, which do nothing.
    """

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        """Apply one committed frame.

        data: its batch or, for those in `PartitionState.noted`, its annotation.
        batch: None for a frame without records.
        """

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        """Handle the end of a transaction that includes this log."""
        return

    def leadership_lost(self) -> None:
        """Discard the uncommitted state."""
        return

    def slices(self) -> Iterator[list[Any]]:
        """Yield the state as it is at the time of the call, in pieces for a `FoldLoader`."""

    def loader(self) -> FoldLoader: ...
