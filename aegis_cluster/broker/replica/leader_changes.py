"""Logs each change of leader with its reason, and counts them.

The old leader says why it has stopped, if it can. The new one says why it has campaigned, and
counts the change, so the sum over all shards has each change once. Partitions with the same reason
share a line, because thousands may change at once.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.raft.leading import Leadership
    from aegis_cluster.raft.replica import Replica

NAMES_PER_LINE: Final = 40
REASONS: Final = {
    "handover": "{} has handed over",
    "link_lost": "the link to {} was lost, or that node is stuck",
    "timeout": "no heartbeat came from {} within the election timeout",
    "no_majority": "this node had stepped down, and reaches a majority again",
    "start": "no leader was heard since this replica has started",
    "recovery": "an operator has recovered it from this replica",
}
"""By its label in metrics, why a replica was elected. `{}` stands for the previous leader."""

log = logging.getLogger(__name__)


class LeaderChanges:
    """The changes of leader in which one shard has a part."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(REASONS, 0)
        """The elections that replicas have won here, by reason."""
        self.on_unheard: Callable[[], None] = lambda: None
        """Called when a leader has heard no majority, although all its links are up."""
        self._unlogged: defaultdict[tuple[str, str], list[str]] = defaultdict(list)

    def began(self, name: TopicPartition, replica: Replica) -> None:
        """Note an election that was won here, unless by a log's first leader or only voter."""
        reason = _reason_of(replica)
        if reason != "recovery" and (len(replica.voters) == 1 or replica.log.last_index <= 1):
            return
        self.counts[reason] += 1
        before = replica.previous_leader
        why = REASONS[reason].format("the leader" if before is None else f"node {before.node}")
        self._note("is now the leader of", name, replica, why)

    def ended(
        self, name: TopicPartition, replica: Replica, leadership: Leadership, handover: str
    ) -> None:
        """Note that a replica no longer leads.

        handover: the reason for its last handover.
        """
        if leadership.has_handed_over:
            why = f"it has handed over, because {handover}"
        elif leadership.has_lost_majority:
            why = "it has not heard a majority within the election timeout"
            if not replica.links_lost and len(replica.voters) > 2:
                self.on_unheard()
        elif replica.damaged:
            why = "its replica is damaged"
        elif not replica.is_voter:
            why = "its replica was removed"
        else:
            why = "the other replicas have held an election"
        self._note("is no longer the leader of", name, replica, why)

    def _note(self, what: str, name: TopicPartition, replica: Replica, why: str) -> None:
        self._unlogged[what, why].append(f"{name} (term {replica.term})")

    def flush(self) -> None:
        """Log the changes since the last call."""
        for (what, why), names in self._unlogged.items():
            for start in range(0, len(names), NAMES_PER_LINE):
                some = ", ".join(names[start : start + NAMES_PER_LINE])
                log.info("This node %s %s: %s.", what, some, why)
        self._unlogged.clear()


def _reason_of(replica: Replica) -> str:
    before = replica.previous_leader
    if replica.has_taken_over:
        return "recovery"
    if replica.was_asked_to_lead:
        return "handover"
    if before is None:
        return "start"
    if before == replica.me:
        return "no_majority"
    return "link_lost" if before in replica.links_lost else "timeout"
