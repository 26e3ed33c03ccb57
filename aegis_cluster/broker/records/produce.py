"""The produce request, which appends batches and answers once each is committed.

request fields:  [[log, topic, partition], ...], with one batch for each entry as a raw part;
                 optionally the acknowledgement level (see `Acks`) and the transactional id
reply fields:    [[code, base_offset, time_ms] or [code, message, details], ...] in the same order

The broker decodes no record that it appends. It checks the header fields that it relies on
(`check_client_batch`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from msgspec import UNSET

from aegis_cluster.basics.topic_roles import NAMED
from aegis_cluster.broker.network.exchange import ResultCollector
from aegis_cluster.broker.records.fencing import check_partition_count
from aegis_cluster.broker.records.importing import check_not_importing
from aegis_cluster.broker.records.repeats import confirm_repeat
from aegis_cluster.broker.records.write_order import KEPT_MS, OrderedWrite, WriteOrder
from aegis_cluster.broker.replica.admission import topic_full_error
from aegis_cluster.errors import (
    AegisError,
    InvalidTopic,
    MessageTooLarge,
    PeerViolation,
    UnknownProducer,
)
from aegis_cluster.ids import DELAYED_TOPIC, is_internal_topic
from aegis_cluster.limits import RECORD_EXTRA_BYTES_MAX
from aegis_cluster.wire.batch import (
    BATCH_HEADER_BYTES,
    BatchHeader,
    batch_header,
    check_client_batch,
    with_append_time,
    with_header,
)
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.kafka_configs import stamps_append_time
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.messages import records as messages
from aegis_cluster.wire.protocol import Acks

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.clients import Client, Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.records.elections import WritesAwaitingLeader
    from aegis_cluster.broker.replica.frames import AppendPosition
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

    Go = Callable[[AegisError | None], None]
    Admit = Callable[[Partition, BatchHeader, str | None, Go, bool], None]
    # Appends delayed messages.
    TakeLater = Callable[[Partition, bytes, BatchHeader], AppendPosition]

OWN_IDS_FROM: Final = 2**62
"""Above all producer ids that the controller will ever grant."""
FIRST_TERM: Final = 1


class ProduceCall(ResultCollector):
    """One produce request, which is answered when each of its batches has a result.

    size: the bytes that are counted against the client's limit until then.
    """

    def __init__(self, exchange: Exchange, clients: Clients, count: int) -> None:
        """Begin the call. Raises `Throttled` if the client has too many bytes pending."""
        super().__init__(count, self._answer)
        self.acks = Acks.QUORUM
        self.any_sequence = False  # an unknown producer may begin at any sequence number
        self.joins = False  # the write adds its partition to the transaction (KIP-890)
        # Keeps the order of a gateway's pipelined writes; the request's `line` numbers them.
        self.place: OrderedWrite | None = None
        self.take_later: TakeLater | None = None
        self.check_new: Callable[[int, Partition], None] | None = None
        """A further check of a batch that is no repeat."""
        self.size = sum(map(len, exchange.request.parts))
        self._exchange = exchange
        self._clients = clients
        clients.take(exchange.client, self.size)

    def _answer(self, results: list[list[Any]]) -> None:
        self.give_back(self.size)
        self._exchange.reply_raw([results])

    def give_back(self, size: int) -> None:
        self._clients.give_back(self._exchange.client, size)

    def attempt(self, slot: int, job: Callable[[], None], error: AegisError | None) -> None:
        """Run the job of an admitted item, and refuse the item if that or its admission failed."""
        try:
            if error is not None:
                raise error
            job()
        except AegisError as reason:
            self.refuse(slot, reason)

    def append(
        self, slot: int, partition: Partition, batch: bytes, header: BatchHeader, stamps: bool
    ) -> None:
        """Append a batch, unless its producer has appended it before. Raises a refusal.

        stamps: its records get the time of the append.
        """
        if not partition.is_ready_leader:
            raise partition.integrity.not_serving_error()
        if self.place is not None:
            self.place.check(slot, partition)
        decision = partition.state.producers.decide(header)
        is_unknown = decision.error is not None and isinstance(decision.error, UnknownProducer)
        if is_unknown and self.any_sequence and _is_oldest(partition, header):
            decision = partition.state.producers.decide(header, any_sequence=True)
        refuse = partial(self.refuse, slot)
        if decision.error is not None:
            settle = partial(refuse, decision.error)
            partition.on_commit(decision.wait_for, settle, refuse, is_proposer=False)
            return
        # A retry of a batch that is in the log already.
        if decision.known is not None:
            result: list[Any] = [0, decision.known.offset, decision.known.time_ms]
            settle = partial(self.settle, slot, result)
            if header.producer_id < OWN_IDS_FROM:
                index = decision.known.index
                settle = partial(confirm_repeat, partition, index, batch, settle, refuse)
            elif not partition.is_internal:
                result.append(True)  # such a producer compares the records itself
            partition.on_commit(decision.wait_for, settle, refuse, is_proposer=False)
            return
        if self.check_new is not None:
            self.check_new(slot, partition)
        if stamps:
            time_ms = partition.time.now()
            stamp = partition.append(with_append_time(batch, time_ms), header)
        else:
            if partition.is_internal and self.take_later is not None:
                stamp = self.take_later(partition, batch, header)
            else:
                stamp = partition.append(batch, header)
            time_ms = stamp.time_ms
        if self.place is not None:
            self.place.appended(partition)
        settle = partial(self.settle, slot, [0, stamp.base_offset, time_ms])
        if self.acks is Acks.QUORUM:
            partition.on_commit(stamp.index, settle, refuse)
            return
        # The client is answered before the commit, but the batch stays in memory until then.
        self.size -= len(batch)
        give_back = partial(self.give_back, len(batch))
        partition.on_commit(stamp.index, give_back, lambda _: give_back())
        if self.acks is Acks.LEADER:
            partition.on_local_sync(stamp.index, settle, refuse)
        else:
            settle()


class Produce:
    """Handles the produce requests of one shard.

    admit: checks with the transaction's coordinator whether a batch may be appended.
    take_later: checks and appends a batch of delayed messages.
    """

    def __init__(
        self,
        env: Environment,
        clients: Clients,
        admit: Admit,
        elections: WritesAwaitingLeader,
        take_later: TakeLater,
    ) -> None:
        self._env = env
        self._take_later = take_later
        self._clients = clients
        self._admit = admit
        self._elections = elections
        self._lines = WriteOrder()
        env.registry.register(
            handlers={messages.Produce: self.handle}, jobs=[(KEPT_MS, self._lines.age)]
        )

    def handle(self, exchange: Exchange, request: messages.Produce) -> None:
        """Append each batch to its partition, in order."""
        parts = exchange.request.parts
        name = request.transactional_id or None
        if len(parts) != len(request.batches):
            raise PeerViolation(
                "The produce request does not have one raw part for each batch that it names."
            )
        line = request.line if isinstance(request.line, messages.WriteSequence) else None
        if line is not None and len(line.ahead) != len(parts):
            raise PeerViolation(
                "The line of the produce request does not have one number for each batch."
            )
        call = ProduceCall(exchange, self._clients, len(parts))
        if line is not None:
            call.place = OrderedWrite(self._lines, exchange.client.origin, line)
        if isinstance(request.acks, Acks):
            call.acks = request.acks
        call.any_sequence = request.any_sequence is True
        call.joins = request.joins
        call.take_later = self._take_later
        call.check_new = partial(self._check_new, request.batches)
        unfenced = _unfenced_kind(request)
        for slot, item in enumerate(request.batches):
            try:
                partition = self._env.replica(item.log_id)
                if unfenced:
                    partition.unfenced_writers[unfenced] = self._env.now_ms
                batch = bytes(parts[slot])
                settings = self._settings(partition)
                header = check_batch(batch, settings.max_message_bytes)
                if partition.is_internal:
                    batch, header = _with_user_producer_id(exchange.client, batch, header)
            except PeerViolation:
                raise
            except AegisError as error:
                call.refuse(slot, error)
                continue
            stamps = stamps_append_time(settings)
            if self._elections.must_wait(partition):
                append = partial(self._append, call, slot, partition, batch, header, name, stamps)
                self._elections.keep(partition, append)
            else:
                self._append(call, slot, partition, batch, header, name, stamps)

    def _append(
        self,
        call: ProduceCall,
        slot: int,
        partition: Partition,
        batch: bytes,
        header: BatchHeader,
        name: str | None,
        stamps: bool,
    ) -> None:
        """Append a checked batch, once its transaction is admitted."""
        try:
            if header.attributes & TRANSACTIONAL_BIT:
                append = partial(call.append, slot, partition, batch, header, stamps)
                self._admit(
                    partition, header, name, partial(call.attempt, slot, append), call.joins
                )
            else:
                call.append(slot, partition, batch, header, stamps)
        except AegisError as error:
            call.refuse(slot, error)

    def _check_new(self, items: list[messages.Batch], slot: int, partition: Partition) -> None:
        full_at = partition.admission.full_at
        if full_at is not None and full_at == self._settings(partition).retention_bytes:
            raise topic_full_error(partition.name.topic)
        if hashed_by := items[slot].hashed_by:
            partition.has_native_keys = True
            check_partition_count(partition, self._env.topic_of(partition.log_id), hashed_by)

    def _settings(self, partition: Partition) -> TopicSettings:
        """Return the topic's settings. Raises `InvalidTopic` if clients can't publish to it."""
        if partition.is_internal and partition.name.topic != DELAYED_TOPIC:
            raise _belongs_to_cluster(partition.name.topic)
        settings = self._env.settings_of(partition.log_id)
        _check_kind(settings)
        if partition.name.topic in NAMED and not partition.is_internal:
            check_takes_messages(self._env.metadata.topics[partition.name.topic])
        return settings


def _unfenced_kind(request: messages.Produce) -> str:
    """Name a client whose batches do not say by how many partitions they were hashed."""
    return "" if request.any_sequence is UNSET else "kafka"  # only gateways send it


def _is_oldest(partition: Partition, header: BatchHeader) -> bool:
    """Whether an unknown producer has no earlier batch under way to another leader. Java's producer
    sends new batches to a new leader before the last one has answered."""
    # A producer retries from its oldest batch on.
    return partition.replica.term == FIRST_TERM or partition.state.producers.is_retrying(header)


def check_takes_messages(topic: TopicInfo) -> None:
    """Raise `InvalidTopic` if clients can't publish to a topic."""
    if is_internal_topic(topic.name):
        raise _belongs_to_cluster(topic.name)
    if not topic.role.is_writable:
        raise InvalidTopic(f"Cannot write to {topic.name}: only the cluster itself may.")
    _check_kind(topic.settings)


def _with_user_producer_id(
    client: Client, batch: bytes, header: BatchHeader
) -> tuple[bytes, BatchHeader]:
    """Return a delayed batch under a producer id that no other user can have.

    All topics share these partitions, so a guessed id would disturb the sequence of another topic's
    writer. This holds whether or not ACLs are enforced, so that a repeat is always recognised. The
    id of a transaction is checked with its coordinator instead.
    """
    user = client.named or client.key_owner
    if user is None or header.producer_id < 0 or header.attributes & TRANSACTIONAL_BIT:
        return batch, header
    digest = sha256(f"{header.producer_id} {user.user}".encode()).digest()
    derived_id = OWN_IDS_FROM + int.from_bytes(digest[:8]) % OWN_IDS_FROM
    batch = with_header(batch, header._replace(producer_id=derived_id))
    return batch, batch_header(batch)


def _belongs_to_cluster(topic: str) -> InvalidTopic:
    return InvalidTopic(f"{topic} belongs to the cluster itself; clients cannot write to it.")


def _check_kind(settings: TopicSettings) -> None:
    check_not_importing(settings)
    if settings.kind == FEED_KIND:
        raise InvalidTopic("This topic is a change feed; only its connector writes to it.")
    if settings.holds_events:
        raise InvalidTopic(
            "This topic is an event store: append to its streams with"
            " aegis_cluster.event.EventStore instead of publishing."
        )


def check_batch(batch: bytes, max_message_bytes: int) -> BatchHeader:
    """Check a client's batch before it is appended. Raises `MessageTooLarge`."""
    header = check_client_batch(batch)
    single = header.last_offset_delta == 0
    allowed = max_message_bytes + BATCH_HEADER_BYTES + RECORD_EXTRA_BYTES_MAX
    if single and len(batch) > allowed:
        raise MessageTooLarge(
            f"A message of about {len(batch)} bytes is over the topic's limit of"
            f" {max_message_bytes}.",
            have=len(batch),
            at_most=max_message_bytes,
        )
    return header
