"""The description of a consumer group or share group, with its members."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from aegis_cluster.ids import TopicPartition


@dataclass(frozen=True, slots=True)
class MemberDescription:
    """A member of a consumer group.

    static: whether it has a fixed name, which it keeps after a restart.
    revoking: partitions that it has to release.
    target: partitions that it will have after the rebalance.
    silent_until_ms: the milliseconds after which the group excludes it without a heartbeat.
    unacknowledged: the number of messages that it got, if it has never acknowledged one; else 0.
    """

    member_id: str
    client: str
    static: bool
    epoch: int
    topics: tuple[str, ...]
    assigned: tuple[TopicPartition, ...]
    revoking: tuple[TopicPartition, ...]
    target: tuple[TopicPartition, ...]
    silent_until_ms: int
    connected: bool
    session_timeout_ms: int = 0
    unacknowledged: int = 0


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """The state, members and positions of a consumer group.

    state: `"empty"`, `"stable"` or `"rebalancing"`.
    coordinator: the name of the coordinator's node.
    last: the member that left last, if it had never acknowledged a message; only its name, client
        and `unacknowledged` are known.
    committed_ms: the time at which each position was committed, in milliseconds since 1970.
    type: `"consumer"`, or `"share"` for a Kafka share group, whose progress is in the queues of its
        name on `share_topics`.
    has_hidden_topics: it also reads topics that ACLs hide from this user.
    """

    name: str
    state: str
    epoch: int
    coordinator: str
    members: tuple[MemberDescription, ...]
    positions: Mapping[TopicPartition, int]
    last: MemberDescription | None = None
    committed_ms: Mapping[TopicPartition, int] = field(default_factory=dict)
    type: str = "consumer"
    share_topics: tuple[str, ...] = ()
    has_hidden_topics: bool = False

    @property
    def partitions(self) -> set[TopicPartition]:
        """The partitions in which it has a position, or which its members read."""
        held = {p for m in self.members for p in (*m.assigned, *m.revoking, *m.target)}
        return held.union(self.positions)

    @property
    def topics(self) -> list[str]:
        """The topics that it reads or has read."""
        return sorted({topic for topic, _ in self.partitions}.union(self.share_topics))
