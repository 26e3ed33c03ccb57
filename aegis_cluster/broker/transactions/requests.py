"""Handles requests about transactions, which `wire.messages.transactions` declares.

Every answer about a transaction's state depends on a committed log entry or a confirmed leadership
(read index).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.topic_roles import role_by_name
from aegis_cluster.broker.command_log import Coordinators
from aegis_cluster.broker.records.importing import check_not_importing
from aegis_cluster.broker.transactions import markers, recovered
from aegis_cluster.broker.transactions.commands import Participant
from aegis_cluster.broker.transactions.coordinator import TransactionCoordinator
from aegis_cluster.broker.transactions.markers import MarkerSender
from aegis_cluster.errors import (
    AegisError,
    InvalidTopic,
    NoOpenTransaction,
    NotReady,
    TopicNotFound,
)
from aegis_cluster.ids import (
    TRANSACTIONS_TOPIC,
    ProducerId,
)
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages import transactions as messages

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.records.producer_ids import ProducerIds
    from aegis_cluster.broker.replica.partition import Partition

PRODUCER_ID_MS: Final = 2_000


class TransactionRequests(Coordinators[TransactionCoordinator]):
    """Handles the transaction requests of one shard."""

    def __init__(self, env: Environment, producer_ids: ProducerIds) -> None:
        super().__init__(env, TRANSACTIONS_TOPIC)
        self._producer_ids = producer_ids
        self._sender = MarkerSender(env)
        self._spare_ids: list[ProducerId] = []
        self._asking_for_id = False
        env.registry.register(
            handlers={
                messages.BeginProducer: self.delegating_handler(TransactionCoordinator.begin),
                messages.JoinTransaction: self._join,
                messages.EndTransaction: self.delegating_handler(TransactionCoordinator.end),
                messages.AbortTransaction: self.delegating_handler(TransactionCoordinator.abort),
                messages.ReleaseProducer: self.delegating_handler(TransactionCoordinator.release),
                messages.DescribeTransaction: self.read_handler(self._describe),
                messages.ListTransactions: self._list,
            },
            peer_handlers={
                messages.WriteMarkers: partial(markers.write_markers, env),
                messages.VerifyTransaction: self._verify,
                messages.AskOutcomes: self.read_handler(_known_outcomes),
                messages.AskOwner: self.read_handler(_owner),
            },
        )

    def _join(self, exchange: Exchange, request: messages.JoinTransaction) -> None:
        coordinator = self.of(request)
        if self._env.metadata.index < request.least_index:
            raise NotReady("This node does not know the newest topics yet; ask again.")
        participants = [self._participant(*partition) for partition in request.partitions]
        coordinator.join(exchange, request, participants)

    def _verify(self, exchange: Exchange, request: messages.VerifyTransaction) -> None:
        coordinator = self.of(request)
        if request.joins is not True:
            coordinator.verify(exchange, request)
            return
        topic, partition = self._env.metadata.partition_of(request.log) or (None, None)
        if topic is None or partition is None:
            raise NotReady("The coordinator's node does not know this partition; ask again.")
        coordinator.join(exchange, request, [self._participant(topic.name, partition.partition)])

    # ---- coordinators

    def make(self, partition: Partition, clients_are_gone: bool) -> TransactionCoordinator:
        return TransactionCoordinator(
            partition,
            sender=self._sender,
            fresh_id=self._fresh_id,
            now_ms=self._env.now_ms,
            producers_are_dead=clients_are_gone,
            recoveries=lambda: self._env.metadata.recoveries,
        )

    def _fresh_id(self) -> ProducerId:
        """Return an unused producer id. Raises `NotReady` until one is available."""
        recoveries = self._env.metadata.recoveries.values()
        # A recovery that may have lost entries fences the producer ids below `first_producer`.
        least = max((recovery.first_producer for recovery in recoveries), default=0)
        self._spare_ids = [spare for spare in self._spare_ids if spare >= least]
        self._producer_ids.drop_below(least)  # see `recovered.is_outdated`
        if not self._spare_ids and not self._asking_for_id:
            self._asking_for_id = True
            deadline_ms = self._env.now_ms + PRODUCER_ID_MS
            self._producer_ids.take(deadline_ms, self._take_id)
        if not self._spare_ids:
            raise NotReady("This node has no free producer id yet; ask again.")
        return self._spare_ids.pop()

    def _take_id(self, granted: ProducerId | AegisError) -> None:
        self._asking_for_id = False
        if not isinstance(granted, AegisError):
            self._spare_ids.append(granted)

    # ---- participants

    def _participant(self, topic: str, number: int) -> Participant:
        if not role_by_name(topic).is_transactional:
            raise InvalidTopic(f"{topic} belongs to the cluster; transactions cannot write to it.")
        info = self._env.metadata.topics.get(topic)
        if info is None or number >= len(info.partitions):
            raise TopicNotFound(f"There is no partition {topic}/{number}.", topic=topic)
        check_not_importing(info.settings)  # the marker would take an offset
        return Participant(topic, number, info.partitions[number].log_id)

    # ---- queries

    def _list(self, exchange: Exchange, request: messages.ListTransactions) -> None:
        coordinator = self.of(request)
        sees = partial(self._env.authorizer.sees, exchange.client.caller, Kind.TRANSACTIONAL_ID)
        coordinator.read(exchange, lambda: _page(coordinator, request, sees))

    def _describe(
        self, coordinator: TransactionCoordinator, request: messages.DescribeTransaction
    ) -> messages.TransactionState:
        txn = coordinator.state_machine.table.transactions.get(request.key)
        if txn is None:
            raise NoOpenTransaction(
                f"There is no transactional id {request.key!r}, or it was unused for a long time.",
                transactional_id=request.key,
            )
        lacking = coordinator.lacking_markers(txn.name)
        age_ms = coordinator.partition.time.age(txn.since_ms) if txn.since_ms else 0
        return messages.TransactionState(
            producer=txn.identity.producer,
            epoch=txn.identity.epoch,
            phase_number=txn.phase,
            timeout_ms=txn.timeout_ms,
            age_ms=age_ms,
            client=txn.client,
            parts=tuple(
                messages.TransactionParticipant(*part.name, txn.is_decided and part not in lacking)
                for part in txn.participants
            ),
            past=tuple(messages.PastTransaction(*past) for past in txn.outcomes),
            coordinator=self._env.context.me.node,
            serial=txn.serial,
        )


def _known_outcomes(
    coordinator: TransactionCoordinator, request: messages.AskOutcomes
) -> messages.KnownOutcomes:
    return messages.KnownOutcomes(
        fates=recovered.known_outcomes(
            coordinator.state_machine.table.transactions.values(), request
        )
    )


def _owner(coordinator: TransactionCoordinator, request: messages.AskOwner) -> messages.Owner:
    return messages.Owner(
        transactional_id=coordinator.state_machine.table.names.get(request.producer, "")
    )


def _page(
    coordinator: TransactionCoordinator,
    request: messages.ListTransactions,
    sees: Callable[[str], bool],
) -> messages.ListedTransactions:
    transactions = coordinator.state_machine.table.transactions
    age = coordinator.partition.time.age
    names = sorted(name for name in transactions if name > request.after and sees(name))
    listed = [transactions[name] for name in names[: request.count]]
    rows = [
        messages.ListedTransaction(
            name=txn.name,
            phase_number=int(txn.phase),
            age_ms=age(txn.since_ms) if txn.since_ms else 0,
            parts=len(txn.participants),
            client=txn.client,
            producer=txn.identity.producer,
            committed=txn.last_committed,
        )
        for txn in listed
    ]
    return messages.ListedTransactions(transactions=tuple(rows), more=len(names) > request.count)
