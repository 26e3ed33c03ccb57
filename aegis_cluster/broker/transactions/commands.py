"""The commands in the log of `__transactions`, which hold the results of decisions.

One frame holds all commands of one decision, one record each, so that they are applied together.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.ids import LogId, ProducerId, TopicPartition
from aegis_cluster.wire.commands import Command, CommandCodec
from aegis_cluster.wire.messages.transactions import ProducerIdAndEpoch


class Participant(NamedTuple):
    """A log that gets a marker.

    log: its Raft log, which differs if a topic is deleted and created again.
    """

    topic: str
    partition: int
    log: LogId

    @property
    def name(self) -> TopicPartition:
        return TopicPartition(self.topic, self.partition)


class _OfProducer(Command, frozen=True):
    """A command about one producer identity (id and epoch)."""

    name: str
    producer: ProducerId
    epoch: int

    @property
    def identity(self) -> ProducerIdAndEpoch:
        return ProducerIdAndEpoch(self.producer, self.epoch)


class Begin(_OfProducer, frozen=True, tag="begin"):
    """A producer has taken over the transactional id, and `identity` is its identity from now on.

    token: identifies the request, so that a repeat of it is recognised.
    """

    timeout_ms: int
    client: str
    token: str


class BeginWithSameEpoch(Begin, frozen=True, tag="begin-keeping"):
    """A `Begin` for a producer that keeps its epoch over many transactions."""


class Join(_OfProducer, frozen=True, tag="join"):
    """Add logs to the transaction. The first logs open it."""

    participants: tuple[Participant, ...]


class Decide(_OfProducer, frozen=True, tag="decide"):
    """The transaction of `identity` is committed, or aborted for this reason. This is final."""

    committed: bool
    reason: str
    next_producer: ProducerId
    next_epoch: int

    @property
    def follower(self) -> ProducerIdAndEpoch:
        """The producer's identity for its next transaction."""
        return ProducerIdAndEpoch(self.next_producer, self.next_epoch)


class Finish(_OfProducer, frozen=True, tag="finish"):
    """Every participating log has its marker."""


class Forget(Command, frozen=True, tag="forget"):
    """The transactional id has expired, or its producer has released it."""

    name: str


TransactionCommand = Begin | BeginWithSameEpoch | Join | Decide | Finish | Forget
CODEC: Final = CommandCodec(TransactionCommand, versions.TRANSACTION_COMMANDS)
