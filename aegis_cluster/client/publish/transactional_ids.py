"""Lists and descriptions of transactional ids, as `aegis txn` shows them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from aegis_cluster.client.message import from_ms
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.wire.messages.transactions import Phase

if TYPE_CHECKING:
    from datetime import datetime

    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.ids import TopicPartition


@dataclass(frozen=True, slots=True)
class TransactionListing:
    """A transactional id in the result of `engine.list_transactions()`.

    state: `"idle"`, `"open"`, or, once decided, `"committing"` or `"aborting"` until every
        partition has applied the decision.
    open_seconds: the time since the transaction began.
    partitions: the number of partitions in the transaction.
    client: host and process of the producer.
    """

    transactional_id: str
    state: str
    open_seconds: float
    partitions: int
    client: str


@dataclass(frozen=True, slots=True)
class PastOutcome:
    """The outcome of an earlier transaction.

    reason: why it was aborted; `""` if committed.
    """

    committed: bool
    reason: str
    decided_at: datetime
    producer_id: int
    epoch: int


@dataclass(frozen=True, slots=True)
class TransactionDescription:
    """A transactional id, with its present transaction and the outcomes of earlier ones.

    partitions: the partitions in the transaction that is open or ending, including those with the
        positions of groups.
    waiting: the partitions that have not applied the decision yet.
    timeout_seconds: the time after which the coordinator aborts an open transaction.
    outcomes: the outcomes of the last transactions, the newest last.
    coordinator: the number of the node.
    """

    transactional_id: str
    state: str
    producer_id: int
    epoch: int
    timeout_seconds: float
    open_seconds: float
    client: str
    partitions: tuple[TopicPartition, ...]
    waiting: tuple[TopicPartition, ...]
    outcomes: tuple[PastOutcome, ...]
    coordinator: int


async def list_ids(cluster: ClusterClient, deadline: float) -> list[TransactionListing]:
    """All transactional ids, sorted by name. Raises `RequestTimeout`."""
    return [
        TransactionListing(
            listed.name,
            listed.phase.name.lower(),
            listed.age_ms / 1000,
            listed.parts,
            listed.client,
        )
        for listed in await transaction_calls.list_all(cluster, deadline)
    ]


async def describe_id(cluster: ClusterClient, name: str, deadline: float) -> TransactionDescription:
    """Describe a transactional id. Raises `NoOpenTransaction` for an unknown id, and
    `RequestTimeout`."""
    state = await transaction_calls.describe(cluster, name, deadline)
    is_decided = state.phase in (Phase.COMMITTING, Phase.ABORTING)
    return TransactionDescription(
        transactional_id=name,
        state=state.phase.name.lower(),
        producer_id=state.producer,
        epoch=state.epoch,
        timeout_seconds=state.timeout_ms / 1000,
        open_seconds=state.age_ms / 1000,
        client=state.client,
        partitions=tuple(part.topic_partition for part in state.parts),
        waiting=tuple(p.topic_partition for p in state.parts if is_decided and not p.ended),
        outcomes=tuple(
            PastOutcome(
                past.committed, past.reason, from_ms(past.time_ms), past.producer, past.epoch
            )
            for past in state.past
        ),
        coordinator=state.coordinator,
    )
