"""Ends the transactions that a recovery from a lost majority has left hanging.

Such a recovery may lose the end of a log. A partition may then lack a marker, and a coordinator may
have forgotten that the partition had joined. So while the metadata has such a recovery, a leader
asks all coordinators about each transaction that stays open in its log. If none of them will end
it, the leader writes the marker: a commit if one remembers that, and else an abort.

The rule it protects: a transaction is only ended here if it was open before every coordinator was
asked, and is still the same one. A coordinator gives up a transaction only after its markers.

A coordinator's answer about one transaction is its `KnownOutcome` (fate). The serial numbers
the transactions of a producer that keeps its epoch.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.broker.transactions.markers import append_marker
from aegis_cluster.errors import AegisError, PeerViolation, Refused
from aegis_cluster.ids import TRANSACTIONS_TOPIC, LogId, ProducerId
from aegis_cluster.wire.markers import Marker
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.transactions import (
    AskOutcomes,
    KnownOutcome,
    KnownOutcomes,
    ProducerIdAndEpoch,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.protocol import Reply

    Open = set[tuple[ProducerIdAndEpoch, int]]
    """Transactions, each with the serial of its producer's last marker in the log."""

EVERY_MS: Final = 2_000
RETRY_MS: Final = 200
"""The first request to a shard only opens the link to it, and readers wait meanwhile."""

log = logging.getLogger(__name__)


class HangingTransactions:
    """Looks at the open transactions of the logs that this shard leads."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = LeaderCache(env)
        self._open: dict[LogId, Open] = {}
        self._retries: list[Callable[[], None]] = []
        env.registry.register(jobs=[(EVERY_MS, self.find_hanging), (RETRY_MS, self._retry)])

    def _retry(self) -> None:
        retries = self._retries
        self._retries = []
        for retry in retries:
            retry()

    def find_hanging(self) -> None:
        env = self._env
        before = self._open
        self._open = {}
        if not any(recovery.data_loss_ms for recovery in env.metadata.recoveries.values()):
            return
        for log_id, partition in env.partitions.items():
            if partition.is_ready_leader and (now := _open_in(partition)):
                self._open[log_id] = now
                if lasting := now & before.get(log_id, set()):
                    self._ask(partition, lasting)

    def _ask(self, partition: Partition, lasting: Open) -> None:
        topic = self._env.metadata.topics.get(TRANSACTIONS_TOPIC)
        waiting = {} if topic is None else {log: number for number, log, _ in topic.partitions}
        fates: dict[ProducerIdAndEpoch, KnownOutcome] = {}
        until_ms = self._env.now_ms + EVERY_MS

        def ask(coordinator: LogId) -> None:
            def answered(reply: Reply | AegisError) -> None:
                if isinstance(reply, AegisError):
                    self._leaders.failed(coordinator, reply)
                    if self._env.now_ms < until_ms:
                        self._retries.append(partial(ask, coordinator))
                    return
                with suppress(PeerViolation):
                    fates.update(
                        {fate.identity: fate for fate in read(KnownOutcomes, reply.fields).fates}
                    )
                    del waiting[coordinator]
                    if not waiting:
                        _end(partition, lasting, fates)

            identities = sorted(identity for identity, _ in lasting)
            request = AskOutcomes(waiting[coordinator], partition.log_id, identities)
            if key := self._leaders.of(coordinator):
                self._env.call(key, request, answered, wait_ms=EVERY_MS)

        if not waiting:  # the metadata has lost the coordinators themselves
            _end(partition, lasting, fates)
        for coordinator in list(waiting):
            ask(coordinator)


def _open_in(partition: Partition) -> Open:
    producers = partition.state.producers
    state_machine = partition.state.state_machine
    epochs: dict[ProducerId, int] = {
        producer: epoch for producer, (epoch, _) in producers.open_transactions.items()
    }
    if isinstance(state_machine, GroupStateMachine):
        epochs |= {
            producer: pending.epoch for producer, pending in state_machine.table.pending.items()
        }
    elif isinstance(state_machine, SubscriptionStateMachine):
        for subscription in state_machine.table.subscriptions.values():
            epochs |= {producer: txn.epoch for producer, txn in subscription.transactions.items()}
    return {
        (ProducerIdAndEpoch(producer, epoch), producers.serial_in(producer, epoch))
        for producer, epoch in epochs.items()
    }


def _end(
    partition: Partition, lasting: Open, fates: dict[ProducerIdAndEpoch, KnownOutcome]
) -> None:
    for identity, serial in sorted(lasting & _open_in(partition)):
        fate = fates.get(identity) or KnownOutcome(identity)
        if fate.is_pending:
            continue
        epoch, serial = (
            (identity.epoch, serial + 1) if fate.keeps_epoch else (identity.epoch + 1, 0)
        )
        with suppress(Refused):  # the next check tries again
            append_marker(partition, Marker(identity.producer, epoch, fate.committed, 0, serial))
            log.warning(
                "A recovery had left a transaction of producer %s open in %s; it is %s.",
                identity.producer,
                partition.name,
                "committed" if fate.committed else "aborted",
            )
