"""Makes it depend on a record's own partition whether it is late, also behind a repartition.

A writer sends its watermark only with each commit, and the reader goes by its slowest writer. So a
record carries the watermark of its source where that matters: its *own mark*. The reader's
watermark is never higher, so a window that is open by the own mark is always still there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster.stream.node_specs import Merge, StreamJoin, WindowAggregate
from aegis_cluster.stream.stores.state import NEVER, NO_TIME, prefix_end
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.operators.context import Context
    from aegis_cluster.stream.topology import Node, Topology

ALWAYS: Final = -NEVER


def tolerance_ms(topology: Topology, repartition: Node, *, is_serial: bool) -> int:
    """Return how far a record may be behind its watermark without needing its own mark.

    is_serial: the records come in one order, in which timers and results have their places too.
    """
    if topology.carries_rows(repartition):
        return NEVER
    later = topology.behind([repartition])
    timed = [node.spec for node in later if node.follows_event_time]
    are_windows = all(isinstance(it, WindowAggregate) and it.early_ms is None for it in timed)
    has_merge = any(isinstance(node.spec, Merge) for node in later)
    if timed and is_serial and (has_merge or not are_windows):
        return ALWAYS
    graces = (it.grace_ms for it in timed if isinstance(it, WindowAggregate | StreamJoin))
    return min(graces, default=NEVER)


def gets_own_marks(topology: Topology, node: Node) -> bool:
    """Whether the records at a node are still those that its task has read. A result of a window or
    a timer has the origin of whichever record made it due."""
    earlier = [topology.nodes[port.node] for port in node.inputs]
    return all(
        step in topology.repartitions.values()
        or (not step.follows_event_time and gets_own_marks(topology, step))
        for step in earlier
    )


class StoredMarks:
    """The own marks of the records that wait in a join. Few records have one."""

    def __init__(self, context: Context, node: int) -> None:
        self._state = context.state
        self._prefix = context.state.prefix_of(node, b"M")
        self._has_any = bool(self._state.scan(self._prefix, prefix_end(self._prefix), 1))

    def put(self, name: bytes, mark: int) -> None:
        if mark != NO_TIME:
            self._state.put(self._prefix + name, pack(mark))
            self._has_any = True

    def get(self, name: bytes) -> int:
        data = self._state.get(self._prefix + name) if self._has_any else None
        return NO_TIME if data is None else int(unpack(data))

    def pop(self, name: bytes) -> int:
        if (mark := self.get(name)) != NO_TIME:
            self._state.delete(self._prefix + name)
        return mark
