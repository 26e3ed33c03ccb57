"""The settings of a Raft log, which are checked against each other.

The rule it protects: a leader that has lost its quorum stops leading before another one can be
elected, so `quorum_ticks < election_ticks_min`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from aegis_cluster import limits
from aegis_cluster.errors import invariant


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Settings of a log. Times are in ticks of `limits.RAFT_TICK_MS`, sizes in bytes."""

    heartbeat_ticks: int = limits.RAFT_HEARTBEAT_TICKS
    election_ticks_min: int = limits.RAFT_ELECTION_TICKS_MIN
    """A follower also refuses votes for this long after it last heard its leader."""
    election_ticks_max: int = limits.RAFT_ELECTION_TICKS_MAX
    campaign_ticks_min: int = limits.RAFT_ELECTION_TICKS_MIN // 2
    """The shortest time that a campaign waits for replies. The longest is election_ticks_min."""
    timeout_doublings_max: int = 3
    """The wait doubles after each term without a leader, at most this many times."""
    busy_factor: int = 5
    """While members are overloaded, replicas wait this many times as long for each other."""
    quorum_ticks: int = limits.RAFT_ELECTION_TICKS_MIN - 1
    """A leader steps down if it has not heard a majority for this long."""
    link_lost_ticks_max: int = 3
    """A follower that loses the link to its leader asks for pre-votes within this time."""
    transfer_ticks: int = limits.RAFT_ELECTION_TICKS_MIN
    """A leadership transfer is given up after this time."""
    resend_ticks: int = 2 * limits.RAFT_HEARTBEAT_TICKS + 1
    """If a follower has not replied for this long, the leader asks again."""
    quiet_ticks: int = 3 * limits.RAFT_ELECTION_TICKS_MIN
    """An idle log stops its heartbeats after this time; 0 = never."""
    append_bytes_max: int = limits.RAFT_APPEND_BYTES_MAX
    """The most bytes in one append. A single larger entry is sent alone."""
    probe_bytes_max: int = 64 * limits.KIB
    """The most bytes in an append whose index in the follower's log is a guess."""
    in_flight_appends_max: int = limits.RAFT_IN_FLIGHT_APPENDS_MAX
    in_flight_bytes_max: int = limits.RAFT_IN_FLIGHT_BYTES_MAX
    """Unacknowledged bytes per follower, which limit its throughput per round trip."""
    lazy_entries: int = 0
    """A member that no majority needs gets new entries when it lacks this many, or at the next
    tick; 0 = at once, like all others.
    """
    lazy_bytes: int = limits.RAFT_LAZY_BYTES
    """The limit on delayed entries, in bytes."""
    lazy_heartbeats: bool = False
    """While the log grows in every tick, appends stand in for heartbeats. Members may then learn
    of the last commit only at the next heartbeat."""
    uncommitted_bytes_max: int = limits.SHARD_IN_FLIGHT_BYTES_MAX
    uncommitted_entries_max: int = 4096
    """More proposals are refused (`Throttled`), so that memory is bounded without a quorum."""
    promotion_lag_entries_max: int = limits.RAFT_IN_FLIGHT_APPENDS_MAX
    """A learner may become a voter when its lag behind the commit index is at most this."""
    may_lose_tail: bool = False
    """A power cut may lose acknowledged entries (`durability = "memory"`), so a later leader may
    have other entries than those committed here. Then this replica counts as damaged, not the
    leader.
    """
    noop_bytes: int = 48
    """Size of a leader's no-op entry."""

    @property
    def settled_heartbeat_ticks(self) -> int:
        """The interval of heartbeats while all members are up to date, until the log is quiet.
        A leader still sends three before it would step down."""
        return max(self.heartbeat_ticks, min(self.heartbeat_ticks + 1, self.quorum_ticks // 3))

    def __post_init__(self) -> None:
        invariant(self.heartbeat_ticks >= 1, "heartbeats take time")
        invariant(
            self.heartbeat_ticks * 2 <= self.quorum_ticks, "a lost heartbeat deposes no leader"
        )
        invariant(
            self.quorum_ticks < self.election_ticks_min,
            "a leader without quorum stops before another is elected",
        )
        invariant(self.election_ticks_min < self.election_ticks_max, "elections need spread")
        invariant(1 <= self.campaign_ticks_min < self.election_ticks_min, "campaigns need spread")
        invariant(self.link_lost_ticks_max >= 1, "a lost link is acted on at a tick")
        invariant(self.in_flight_appends_max >= 1, "one append must fit the pipeline")
        invariant(
            0 < self.append_bytes_max <= self.in_flight_bytes_max,
            "an append must fit the pipeline",
        )

    def with_memory_share(self, share: float) -> RaftConfig:
        """The settings of a node with less memory. A follower holds what is in flight to it, of all
        its logs, and probably has as little."""
        if share == 1:
            return self
        in_flight = max(int(self.in_flight_bytes_max * share), limits.MIB)
        return replace(self, in_flight_bytes_max=in_flight, append_bytes_max=in_flight // 4)

    def with_election_timeout(self, ticks: int) -> RaftConfig:
        """Return these settings with another `election_ticks_min`, and what follows from it."""
        if ticks == self.election_ticks_min:
            return self
        return replace(
            self,
            election_ticks_min=ticks,
            election_ticks_max=2 * ticks,
            campaign_ticks_min=ticks // 2,
            quorum_ticks=ticks - 1,
            transfer_ticks=ticks,
        )
