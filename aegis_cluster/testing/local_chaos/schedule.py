"""Draws the faults of a run from a seed, and chooses their nodes."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

SECONDS: Final = {"kill": (1.0, 3.0), "pause": (2.0, 4.0), "restart": (0.0, 1.0)}
"""The range of each fault's duration. A pause is long enough for an election."""
FAULT_KINDS: Final = tuple(SECONDS)
INTERVAL_S: Final = (1.0, 3.0)
LEADER_SHARE: Final = 0.75
OUTAGE_EVERY: Final = 3


class PlannedFault(NamedTuple):
    """A fault whose nodes are chosen when it begins.

    interval_s: the time without faults before it.
    choice: selects the partition or the node.
    is_outage: whether it affects all nodes.
    """

    kind: str
    interval_s: float
    seconds: float
    choice: int
    targets_leader: bool
    is_outage: bool

    def targets(self, nodes: Sequence[str], leaders: Mapping[str, str]) -> list[str]:
        """Return the nodes to disturb.

        leaders: the leading node of each partition that matters.
        """
        if self.is_outage:
            return list(nodes)
        candidates = [node for _, node in sorted(leaders.items()) if node in nodes]
        if not (self.targets_leader and candidates):
            candidates = list(nodes)
        return [candidates[self.choice % len(candidates)]]


def planned_faults(seed: int, kinds: Sequence[str], *, outages: bool) -> Iterator[PlannedFault]:
    """Yield faults without end. Each round has every kind once, and the first hits only leaders.

    outages: whether some faults affect all nodes.
    """
    rng = random.Random(seed)
    kinds = sorted(set(kinds))
    rounds = (rng.sample(kinds, len(kinds)) for _ in itertools.count())
    for index, kind in enumerate(itertools.chain.from_iterable(rounds)):
        yield PlannedFault(
            kind,
            interval_s=round(rng.uniform(*INTERVAL_S), 1),
            seconds=round(rng.uniform(*SECONDS[kind]), 1),
            choice=rng.randrange(1 << 30),
            targets_leader=rng.random() < LEADER_SHARE or index < len(kinds),
            is_outage=outages and index % OUTAGE_EVERY == 1,
        )
