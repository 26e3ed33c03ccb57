"""Types for identifiers and positions, so that type checkers find swapped numbers.

The rule it protects: an index (one for each Raft log entry, called a frame) is never used in place
of an offset (one for each record), and votes are counted by node and incarnation, never by node
alone.
"""

from __future__ import annotations

from typing import Final, NamedTuple, NewType

from aegis_cluster.basics.topic_roles import *  # noqa: F403 - releases up to 0.3 have its names here

NodeId = NewType("NodeId", int)
"""A member of the cluster, 1-based."""

ShardId = NewType("ShardId", int)
"""One worker process of a node, 0-based."""

LogId = NewType("LogId", int)
"""One Raft log. The metadata assigns each number once, so a topic that is deleted and created
again gets new logs."""

LogIndex = NewType("LogIndex", int)
"""The position of a frame in the Raft log: 1-based, one for each frame of any kind."""

Term = NewType("Term", int)
"""The Raft epoch of a leader. Clients see the same number as *leader epoch* (KIP-101)."""

RecordOffset = NewType("RecordOffset", int)
"""The position of a record in its partition, as clients see it: 0-based, without gaps."""

ProducerId = NewType("ProducerId", int)
"""The identity of one idempotent producer (KIP-98)."""

METADATA_LOG: Final = LogId(0)
"""The Raft log of `__cluster/0`."""

METADATA_VOTERS: Final = 3
"""The number of voters with which `__cluster/0` is bootstrapped: the first shards of the first
three nodes. Then they follow the size of the cluster; see `cluster.internal_logs`.
"""

TERM_LEAP: Final = 1 << 20
"""A recovery from a lost majority raises a log's term by this much. Elections never get half as
far, so the term alone shows a replica whether its log is from before a recovery."""

NO_INDEX: Final = LogIndex(0)
"""The index before the first frame."""


def is_leap(earlier: int, later: int) -> bool:
    """Whether a recovery lies between two terms of a log."""
    return 2 * (later - earlier) >= TERM_LEAP


class Member(NamedTuple):
    """A voter or learner: a node *with* the incarnation of its formatted directory.

    A node whose disk was wiped returns with a new incarnation. So it is a new member, and cannot
    vote twice under its old name (the directory id of KIP-853).
    """

    node: NodeId
    incarnation: str


class HardState(NamedTuple):
    """The term of a voter and its vote in that term, which it must never forget (Raft §5.2)."""

    term: Term
    vote: Member | None


class TopicPartition(NamedTuple):
    """A partition of a topic, which is one ordered log."""

    topic: str
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}"


def origin_of(cluster_id: str) -> str:
    """The id with which a cluster was created. The id of a copied cluster adds a suffix; see
    `node.directory.copies`.
    """
    return cluster_id.partition("-")[0]
