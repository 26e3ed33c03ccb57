"""Moves one member of a consumer group a step towards its target assignment (KIP-848).

    holds too much ──► asked to give it up (revoking) ──► has given it up ──► reaches the epoch
                                                                        ──► gets what is free

A member gives up partitions before it gets new ones, and only gets partitions that nobody holds. So
the other members never have to stop, and partitions that stay are read without a break.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition

    Partitions = frozenset[TopicPartition]


def hand_over(
    assigned: Partitions,
    revoking: Partitions,
    *,
    target: Partitions,
    released: Partitions,
    free_among: Callable[[Partitions], Iterable[TopicPartition]],
) -> tuple[Partitions, Partitions]:
    """Return what the member may read next, and what it has to give up. It reaches the group's
    epoch if the latter is empty.

    released: what it has proved not to read; each protocol has its own proof.
    free_among: returns those of some partitions that no other member holds.
    """
    revoking = (revoking | (assigned - target)) - released
    assigned &= target
    if not revoking:
        assigned = assigned.union(free_among(target - assigned))
    return assigned, revoking
