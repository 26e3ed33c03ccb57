"""Requests about transactions. The transactional id decides which coordinator answers.

A request's `home` is the internal topic whose leaders are the coordinators. A serial numbers the
transactions of a producer that keeps its epoch.
"""

from enum import IntEnum
from typing import Annotated, ClassVar, Final, NamedTuple, TypeVar

from msgspec import UNSET, Meta, UnsetType

from aegis_cluster.ids import TRANSACTIONS_TOPIC, ProducerId
from aegis_cluster.limits import (
    MARKERS_PER_CALL_MAX,
    TRANSACTION_PARTICIPANTS_MAX,
    TRANSACTION_TIMEOUT_MS_MAX,
    TRANSACTION_TIMEOUT_MS_MIN,
)
from aegis_cluster.wire.messages.base import (
    CoordinatorRequest,
    EmptyReply,
    IdempotencyToken,
    ListRequest,
    Log,
    Message,
    Name,
    Number,
    PartitionItem,
    ProducerEpoch,
    Request,
    Results,
    Serial,
    Text,
    TransactionalId,
)
from aegis_cluster.wire.protocol import Api

R = TypeVar("R", bound=Message)

REPLACED: Final = -1
"""Stands in place of an epoch if another producer has taken over the transactional id."""


class Phase(IntEnum):
    """The phase of a transaction. Numbers keep their meaning for ever."""

    IDLE = 0
    OPEN = 1
    COMMITTING = 2
    ABORTING = 3


class ProducerIdAndEpoch(NamedTuple):
    """A producer id and epoch, which identify one transaction."""

    producer: ProducerId
    epoch: ProducerEpoch


class Begun(Message):
    """A message about one transaction. As a reply, it holds the identity for the first one."""

    producer: Number
    epoch: ProducerEpoch

    @property
    def identity(self) -> ProducerIdAndEpoch:
        return ProducerIdAndEpoch(ProducerId(self.producer), self.epoch)


class TransactionRequest(CoordinatorRequest[R]):
    home: ClassVar = TRANSACTIONS_TOPIC
    transactional_id: TransactionalId

    @property
    def key(self) -> str:
        return self.transactional_id


class BeginProducer(TransactionRequest[Begun]):
    """Take over a transactional id. An open transaction of an earlier producer is aborted.

    known: the identity of a producer that continues after it lost track of its last transaction.
    keeps_epoch: the producer has the same identity in all its transactions, as Kafka's do.

    Raises `ProducerFenced` if another producer has taken over the id since.
    """

    api = Api.TRANSACTION_INIT
    timeout_ms: Annotated[int, Meta(ge=TRANSACTION_TIMEOUT_MS_MIN, le=TRANSACTION_TIMEOUT_MS_MAX)]
    client: Name
    token: IdempotencyToken
    known: ProducerIdAndEpoch | None
    keeps_epoch: bool | UnsetType = UNSET


class IdentifiedRequest(TransactionRequest[R]):
    """A request from or about a producer with this identity."""

    producer: Number
    epoch: ProducerEpoch

    @property
    def identity(self) -> ProducerIdAndEpoch:
        return ProducerIdAndEpoch(ProducerId(self.producer), self.epoch)


class JoinTransaction(IdentifiedRequest[EmptyReply]):
    """Add partitions to the transaction; the first ones open it.

    least_index: the coordinator needs metadata at least this new to know the partitions.
    """

    api = Api.TRANSACTION_JOIN
    partitions: Annotated[tuple[PartitionItem, ...], Meta(max_length=TRANSACTION_PARTICIPANTS_MAX)]
    least_index: Number


class EndResult(Message):
    """The outcome of a transaction.

    reason: why it was aborted.
    next_producer, next_epoch: the identity for the next transaction; the epoch may be `REPLACED`.
    """

    committed: bool
    reason: Text
    next_producer: Number
    next_epoch: Annotated[int, Meta(ge=REPLACED)]

    @property
    def follower(self) -> ProducerIdAndEpoch | None:
        """The identity for the next transaction; None if another producer took over."""
        if self.next_epoch == REPLACED:
            return None
        return ProducerIdAndEpoch(ProducerId(self.next_producer), self.next_epoch)


class EndTransaction(IdentifiedRequest[EndResult]):
    """Commit or abort a transaction. One that was decided before keeps its outcome, and the
    coordinator remembers the latest ones.

    serial: which transaction it is, if the producer keeps its epoch. Only the latest can be meant.
    raises_epoch: such a producer gets its next epoch this time, so its identity names the serial.
    """

    api = Api.TRANSACTION_END
    committed: bool
    serial: Serial | UnsetType = UNSET
    raises_epoch: bool | UnsetType = UNSET

    @property
    def knows_repeats(self) -> bool:
        """Whether a refusal settles the outcome: if an abort is refused, nothing was committed."""
        return not self.committed


class AbortTransaction(IdentifiedRequest[EmptyReply]):
    """Abort a transaction on behalf of its producer."""

    api = Api.TRANSACTION_ABORT
    knows_repeats = False


class ReleaseProducer(IdentifiedRequest[EmptyReply]):
    """Delete a transactional id with its outcomes, if it is idle and still has this identity."""

    api = Api.TRANSACTION_RELEASE


class Verified(Message):
    """A verified transaction.

    serial: of the open transaction; 0 unless its producer keeps its epoch.
    """

    serial: Serial = 0


class VerifyTransaction(IdentifiedRequest[Verified]):
    """Ask, as the leader of a log, whether this transaction is open and includes the log.

    joins: add the log to the transaction, and open that, if need be.
    """

    api = Api.VERIFY_TRANSACTION
    log: Log
    joins: bool | UnsetType = UNSET


class KnownOutcome(Message):
    """The outcome of a transaction, as far as its coordinator knows.

    is_pending: it will send a marker for it.
    """

    identity: ProducerIdAndEpoch
    is_pending: bool = False
    committed: bool = False
    keeps_epoch: bool = False


class KnownOutcomes(Message):
    fates: list[KnownOutcome]


class AskOutcomes(ListRequest[KnownOutcomes]):
    """Ask, as the leader of a log, about the transactions that stay open in it after a recovery."""

    api = Api.TRANSACTION_FATES
    home = TRANSACTIONS_TOPIC
    log: Log
    identities: list[ProducerIdAndEpoch]


class Owner(Message):
    """The owner of a producer id.

    transactional_id: empty if none in this partition has the producer.
    """

    transactional_id: TransactionalId


class AskOwner(ListRequest[Owner]):
    """Ask, as a broker that enforces ACLs, which transactional id a producer belongs to."""

    api = Api.TRANSACTION_OWNER
    home = TRANSACTIONS_TOPIC
    producer: Number


class TransactionParticipant(PartitionItem):
    """A partition in a transaction.

    ended: the coordinator knows that its marker was written.
    """

    ended: bool


class PastTransaction(Begun):
    """A transaction that has ended.

    time_ms: time of the decision.
    """

    committed: bool
    reason: Text
    time_ms: Number


class TransactionState(Begun):
    """The state of a transactional id.

    age_ms: time since the open transaction began.
    past: the latest transactions, newest at the end.
    coordinator: number of its node.
    serial: of the latest transaction, 0 before the first; None unless the producer keeps its epoch.
    """

    phase_number: Number
    timeout_ms: Number
    age_ms: Number
    client: Text
    parts: tuple[TransactionParticipant, ...]
    past: tuple[PastTransaction, ...]
    coordinator: Number
    serial: Serial | None = None

    @property
    def phase(self) -> Phase:
        return phase_from(self.phase_number)


class DescribeTransaction(TransactionRequest[TransactionState]):
    api = Api.TRANSACTION_DESCRIBE
    is_read = True


class ListedTransaction(Message):
    """A transactional id in a list.

    age_ms: time since the open transaction began.
    parts: number of its partitions.
    committed: the outcome of the producer's last transaction; None if it has had none. Release 0.1
        sends neither that nor the producer id.
    """

    name: Text
    phase_number: Number
    age_ms: Number
    parts: Number
    client: Text
    producer: Number | None = None
    committed: bool | None = None

    @property
    def phase(self) -> Phase:
        return phase_from(self.phase_number)


class ListedTransactions(Message):
    transactions: tuple[ListedTransaction, ...]
    more: bool


class ListTransactions(ListRequest[ListedTransactions]):
    """List the transactional ids in one partition of `__transactions` that sort after `after`."""

    api = Api.TRANSACTION_LIST
    home = TRANSACTIONS_TOPIC
    after: TransactionalId
    count: Annotated[int, Meta(ge=1, le=10_000)]


def phase_from(number: int) -> Phase:
    """Return the phase; one that this release does not know counts as open."""
    return Phase(number) if number in set(Phase) else Phase.OPEN


class MarkerToWrite(Message):
    """A transaction marker to write; see `wire.markers`."""

    log: Log
    producer: Number
    epoch: ProducerEpoch
    committed: bool
    coordinator_term: Number
    serial: Serial = 0


class Written(Message):
    code: Number


class WriteMarkers(Request[Results]):
    """Ask the leaders of logs, as a coordinator, to write markers. The results are `Written`."""

    api = Api.WRITE_MARKERS
    markers: Annotated[
        tuple[MarkerToWrite, ...], Meta(min_length=1, max_length=MARKERS_PER_CALL_MAX)
    ]
