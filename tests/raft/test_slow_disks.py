"""Elections succeed even if a sync takes longer than a campaign waits for replies."""

from __future__ import annotations

import pytest

from tests.raft.harness import Cluster, Host, Letter

TICKS = 2_000


class SlowCluster(Cluster):
    """A cluster in which a sync takes `sync_ticks` and a message takes one tick.

    Each sync covers all writes since the last one began.
    """

    def __init__(self, *voters: int, sync_ticks: int, seed: str) -> None:
        super().__init__(*voters, seed=seed)
        self.sync_ticks = sync_ticks
        self.rounds = dict.fromkeys(voters, (0, 0))
        """For each host: the number of effects in the current sync, and the ticks until it ends."""

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            for host in self.hosts.values():
                host.replica.tick()
            for letter in [self.letters.popleft() for _ in range(len(self.letters))]:
                self.deliver(letter)
            for node, host in self.hosts.items():
                self.letters.extend(self.step(node, host))

    def step(self, node: int, host: Host) -> list[Letter]:
        """Run one tick of a host; return the messages that it sends."""
        letters: list[Letter] = []
        covered, left = self.rounds[node]
        if left == 1:
            for _ in range(covered):
                letters.extend(host.sync_one())
        while host.replica.has_effects:
            letters.extend(host.take())
        self.rounds[node] = (
            (covered, left - 1)
            if left > 1
            else (len(host.unsynced), self.sync_ticks if host.unsynced else 0)
        )
        return letters


@pytest.mark.parametrize("voters", [1, 3, 5])
@pytest.mark.parametrize("sync_ticks", [5, 10, 20])
def test_a_leader_is_elected_and_stays_with_slow_disks(voters: int, sync_ticks: int) -> None:
    for seed in range(20):
        cluster = SlowCluster(
            *range(1, voters + 1),
            sync_ticks=sync_ticks,
            seed=str(seed),
        )
        for _ in range(TICKS):
            cluster.tick()
            if any(cluster[node].is_ready_leader for node in cluster.leaders()):
                break
        else:
            pytest.fail(f"seed {seed}: nobody leads after {TICKS} ticks")
        leader, term = cluster.leaders()[-1], cluster[cluster.leaders()[-1]].term
        cluster.tick(TICKS)
        assert cluster.leaders() == [leader], f"seed {seed}"
        assert cluster[leader].term == term, f"seed {seed}: there was another election"
