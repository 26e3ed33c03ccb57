"""Finds out whether this node's own network loses packets.

The idea: TCP hides a lost packet as a delay of 200 ms or more, and the link stays up. So a shard
times its heartbeats. If replies from most other nodes are delayed again and again, the fault is
here; if they are from one, it is there.

The rule it protects: high latency is no loss, since a delay is counted from the quickest reply of
that node. One pause is none either, however many replies it holds up.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection

    from aegis_cluster.ids import NodeId

RESEND_MS: Final = 180
"""A little less than the shortest time after which TCP sends a packet again."""
AGAIN_MS: Final = 5_000
"""Two delays within this time show loss on the way to a node."""
LOSSY_MS: Final = 10_000
"""The time for which a node counts as lossy after the last sign of packet loss."""


@dataclass(slots=True)
class _Path:
    """The replies of one node."""

    quickest_ms: int
    delayed_ms: int
    """When the last delayed reply has arrived."""
    lossy_until_ms: int


class PacketLoss:
    """Detects a node's packet loss from the round trips of one shard."""

    def __init__(self, now_ms: int) -> None:
        self._paths: dict[NodeId, _Path] = {}
        self._long_ago_ms = now_ms - AGAIN_MS
        self._suspect_until_ms = self._lossy_until_ms = now_ms

    def is_suspected(self, now_ms: int) -> bool:
        """Whether a reply was delayed lately, so that more round trips are worth their cost."""
        return now_ms < self._suspect_until_ms

    def is_lossy(self, now_ms: int) -> bool:
        return now_ms < self._lossy_until_ms

    def note_silence(self, now_ms: int) -> None:
        """Note that most other nodes were silent at once, although they are linked."""
        self._suspect_until_ms = now_ms + AGAIN_MS
        self._lossy_until_ms = max(self._lossy_until_ms, now_ms + AGAIN_MS)

    def note(self, node: NodeId, asked_ms: int, now_ms: int, linked: Collection[NodeId]) -> None:
        """Note a reply.

        linked: the other nodes to which a link is up.
        """
        took_ms = now_ms - asked_ms
        path = self._paths.setdefault(node, _Path(took_ms, self._long_ago_ms, now_ms))
        path.quickest_ms = min(path.quickest_ms, took_ms)
        if took_ms - path.quickest_ms < RESEND_MS or asked_ms < path.delayed_ms:
            return
        if asked_ms - path.delayed_ms < AGAIN_MS:
            path.lossy_until_ms = now_ms + AGAIN_MS
        path.delayed_ms = now_ms
        self._suspect_until_ms = now_ms + AGAIN_MS
        lossy = {other for other, route in self._paths.items() if now_ms < route.lossy_until_ms}
        if len(lossy) > sum(other not in lossy for other in linked):
            self._lossy_until_ms = now_ms + LOSSY_MS
