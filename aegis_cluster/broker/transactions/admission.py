"""Asks the coordinator before a partition accepts the first batch of a transaction.

The rule it protects (KIP-890, part 1): a partition accepts a transaction's batch only if the
coordinator knows that the transaction is open and includes this partition. So every transaction
that is open here gets its marker. None can hold readers back for longer than its timeout, whatever
a client sends and however late.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, InvalidBatch, NotReady
from aegis_cluster.ids import TRANSACTIONS_TOPIC, LogId, ProducerId
from aegis_cluster.security.acl.model import Mode
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.transactions import Verified, VerifyTransaction
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Reply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.records.produce import Go
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.batch import BatchHeader

    Claim = tuple[LogId, ProducerId, int, str | None]
    """A log, a producer with its epoch, and the transactional id that came with its batch."""


VERIFY_TIMEOUT_MS: Final = 1_000
CONFIRMED_MAX: Final = 20_000


class TransactionVerifier:
    """Admits the transactional batches of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = LeaderCache(env)
        self._waiting: dict[Claim, list[Go]] = {}
        """Batches that wait for the same answer, in order. Flow control limits their number."""
        self._confirmed: dict[Claim, None] = {}
        """While ACLs are enforced, the latest claims that coordinators have confirmed."""

    def admit(
        self, partition: Partition, batch: BatchHeader, name: str | None, go: Go, joins: bool
    ) -> None:
        """Call `go` with None once the batch may be appended, or with the error that forbids it.

        joins: the partition is added to the transaction by this (KIP-890, part 2).
        """
        producer = ProducerId(batch.producer_id)
        epoch = batch.producer_epoch
        key = (partition.log_id, producer, epoch, name)
        if key in self._waiting:
            self._waiting[key].append(go)
        elif partition.is_ready_leader and (
            partition.state.producers.opens(batch) or self._is_unconfirmed(key)
        ):
            self._waiting[key] = [go]
            self._ask(partition, name, batch, joins, partial(self._settle, key))
        else:
            go(None)

    def _is_unconfirmed(self, claim: Claim) -> bool:
        """Whether an open transaction may have another id than was authorized."""
        return self._env.metadata.acls.mode is Mode.ENFORCE and claim not in self._confirmed

    def _settle(self, key: Claim, error: AegisError | None) -> None:
        if error is None and self._is_unconfirmed(key):
            if len(self._confirmed) >= CONFIRMED_MAX:
                self._confirmed.clear()
            self._confirmed[key] = None
        for go in self._waiting.pop(key, ()):
            go(error)

    def _ask(
        self, partition: Partition, name: str | None, batch: BatchHeader, joins: bool, done: Go
    ) -> None:
        env = self._env
        producer = ProducerId(batch.producer_id)
        epoch = batch.producer_epoch
        if name is None:
            done(InvalidBatch("Cannot append a transaction's batch without its transactional id."))
            return
        info = env.metadata.topics.get(TRANSACTIONS_TOPIC)
        if info is None:
            done(NotReady("This node does not know of any transactions yet."))
            return
        log = info.partitions[partition_for(name.encode(), len(info.partitions))].log_id
        key = self._leaders.of(log)
        if key is None:
            done(NotReady("This node does not know of the transaction's coordinator yet."))
            return

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, Reply):
                done(_too_late(partition, producer, epoch, reply))
                return
            if reply.retriable:
                self._leaders.failed(log, reply)
            done(reply)

        request = VerifyTransaction(name, producer, epoch, partition.log_id, joins or UNSET)
        env.call(key, request, answered, wait_ms=VERIFY_TIMEOUT_MS)


def _too_late(
    partition: Partition, producer: ProducerId, epoch: int, reply: Reply
) -> AegisError | None:
    """Return an error if the transaction's marker has overtaken the coordinator's consent.

    A marker that raises the epoch excludes the batch by itself. One that keeps it does not.
    """
    try:
        serial = read(Verified, reply.fields).serial
    except AegisError as error:
        return error
    if serial and partition.state.producers.has_ended(producer, epoch, serial):
        return NotReady("The transaction has just ended in this partition; ask again.")
    return None
