"""Bounds the bytes that a shard reads from disk for followers that are behind.

The idea: a node that returns needs frames of hundreds of logs at once. Each log has one append at a
time, and the logs take turns within a budget for that node. An append counts from its read until
its follower has answered, so a slow node delays only its own catch-up.

The rule it protects: catch-ups never fill a link, which would drop what was read for them and keep
new writes waiting.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.limits import CATCH_UP_BYTES_MAX, RAFT_APPEND_BYTES_MAX, RAFT_TICK_MS

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId, LogIndex, Member
    from aegis_cluster.raft.messages import AppendRequest

GIVE_UP_TICKS: Final = 10_000 // RAFT_TICK_MS
"""An append is given up after this time in which its node has answered none."""


@dataclass(slots=True, eq=False)
class CatchUp:
    """One append whose frames are on disk.

    is_awaited: whether the leader still waits for the answer to it.
    begin: reads the frames and sends them.
    size: its share of the budget; 0 while it waits for its turn.
    sent_to: its last index, once it is sent.
    """

    log_id: LogId
    to: Member
    message: AppendRequest
    is_awaited: Callable[[], bool]
    begin: Callable[[CatchUp], None]
    size: int = 0
    sent_to: LogIndex | None = None


@dataclass(slots=True)
class _NodeBudget:
    waiting: dict[LogId, CatchUp] = field(default_factory=dict)
    running: dict[LogId, CatchUp] = field(default_factory=dict)
    size: int = 0
    """The sum over `running`."""
    silent_ticks: int = 0


class CatchUps:
    """The catch-ups of one shard's leaders."""

    def __init__(self, memory_share: float = 1.0) -> None:
        self._bytes_max = max(RAFT_APPEND_BYTES_MAX, int(CATCH_UP_BYTES_MAX * memory_share))
        self._nodes: defaultdict[Member, _NodeBudget] = defaultdict(_NodeBudget)
        """By incarnation, because a log may have two members on a node whose disk was replaced."""

    def get(self, log_id: LogId, to: Member) -> CatchUp | None:
        node = self._nodes.get(to)
        return None if node is None else node.running.get(log_id) or node.waiting.get(log_id)

    def add(self, catch_up: CatchUp, *, is_urgent: bool) -> None:
        """Queue an append in place of the log's earlier one.

        is_urgent: it goes before the others.
        """
        node = self._nodes[catch_up.to]
        self._remove(node, catch_up.log_id)
        if is_urgent:
            node.waiting = {catch_up.log_id: catch_up} | node.waiting
        else:
            node.waiting[catch_up.log_id] = catch_up
        self._serve(node)

    def sent(self, catch_up: CatchUp, last: LogIndex, size: int) -> None:
        """Note how much of its share an append has needed."""
        node = self._nodes[catch_up.to]
        node.size += size - catch_up.size
        catch_up.size = size
        catch_up.sent_to = last
        self._serve(node)

    def end(self, catch_up: CatchUp) -> None:
        """Give the share of an append to the next ones."""
        node = self._nodes[catch_up.to]
        self._remove(node, catch_up.log_id)
        self._serve(node)

    def answered(self, catch_up: CatchUp) -> None:
        """End an append that its follower has answered."""
        self._nodes[catch_up.to].silent_ticks = 0
        self.end(catch_up)

    def tick(self) -> None:
        """End the appends of former leaders and lost links, and those that nobody answers."""
        for to, node in list(self._nodes.items()):
            node.silent_ticks += 1
            is_silent = node.silent_ticks % GIVE_UP_TICKS == 0
            for catch_up in list(node.running.values()):
                if not catch_up.is_awaited() or (is_silent and catch_up.sent_to is not None):
                    self._remove(node, catch_up.log_id)
            self._serve(node)
            if not node.running:
                del self._nodes[to]

    def _remove(self, node: _NodeBudget, log_id: LogId) -> None:
        node.waiting.pop(log_id, None)
        if (running := node.running.pop(log_id, None)) is not None:
            node.size -= running.size

    def _serve(self, node: _NodeBudget) -> None:
        while node.waiting and node.size + RAFT_APPEND_BYTES_MAX <= self._bytes_max:
            catch_up = node.waiting.pop(next(iter(node.waiting)))
            if catch_up.is_awaited():
                node.running[catch_up.log_id] = catch_up
                catch_up.size = RAFT_APPEND_BYTES_MAX
                node.size += catch_up.size
                catch_up.begin(catch_up)
