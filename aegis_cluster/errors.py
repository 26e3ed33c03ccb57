"""All errors of this package. Each message says what happened, to what, and what to do.

A caller must always know what happened to its data, so the main classes differ in this.
`Refused`: it certainly did not happen. `OutcomeUnknown`: it may have happened. `Corruption`: stored
bytes are damaged. `PeerViolation` and `Misuse`: the other side, or the caller, made a mistake.
`InvariantBroken` is not an `AegisError`: this program itself is wrong, and the process ends.


A subject is a person whose data has its own encryption key.
"""

from __future__ import annotations

from typing import Any, ClassVar


class AegisError(Exception):
    """The base of all errors that this package raises on purpose.

    details: the numbers in the message.
    retriable: whether the same call may succeed later.
    """

    retriable: ClassVar[bool] = False
    crash: BaseException | None = None
    """The unforeseen exception for which this error stands, whose traceback belongs in the log. It
    is for this package."""

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details: dict[str, Any] = details

    def __str__(self) -> str:
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.message, self.details)


def _rebuild(kind: type[AegisError], message: str, details: dict[str, Any]) -> AegisError:
    return kind(message, **details)


class Refused(AegisError):
    """The operation certainly did not happen."""


class TopicNotFound(Refused):
    """No topic of that name exists."""


class TopicExists(Refused):
    """A topic of that name exists already."""


class IncompatibleSchema(Refused):
    """The registry has an earlier schema that does not allow this one."""


class GroupNotFound(Refused):
    """No consumer group of that name exists."""


class MessageTooLarge(Refused):
    """A message, batch or request is over its limit."""


class NotEnoughReplicas(Refused):
    """Too few nodes are up, or registered, for what was asked."""

    retriable = True


class NotLeader(Refused):
    """The replica does not lead the partition. `details["leader"]` may name the leader."""

    retriable = True


class OutOfOrderSequence(Refused):
    """A producer's batch does not follow its last one (KIP-98)."""


class ProducerFenced(Refused):
    """A newer epoch of this producer exists (KIP-98)."""


class TransactionAborted(Refused):
    """The transaction was aborted, so it has no effect. The producer may begin another one."""


class NoOpenTransaction(Refused):
    """There is no open transaction for this call."""


class UnknownProducer(Refused):
    """The leader has forgotten this producer, so it cannot distinguish a retry from a new batch."""


class MemberFenced(Refused):
    """The group has excluded this member, or has given its partitions to others."""


class MemberInUse(Refused):
    """Another running process is in the group under this member's name."""


class GroupNotEmpty(Refused):
    """The group has members, and only they may move its positions."""


class SubscriptionNotFound(Refused):
    """The topic has no persistent subscription of that name."""


class SubscriptionInUse(Refused):
    """The subscription has consumers, so its positions cannot be reset."""


class LockLost(Refused):
    """The consumer can no longer settle the message: its lock has ended, or it was settled."""


class WrongExpectedVersion(Refused):
    """The stream does not have the version that the append expects.

    `expected` is a number or an `ExpectedVersion`; `actual` is -1 if the stream does not exist.
    """

    @property
    def stream(self) -> str:
        return str(self.details.get("stream", ""))

    @property
    def expected(self) -> int:
        return int(self.details.get("expected", -1))

    @property
    def actual(self) -> int:
        return int(self.details.get("actual", -1))


class StreamHeld(Refused):
    """An open transaction has appended to the stream, or depends on its version."""

    retriable = True


class StreamDeleted(Refused):
    """The stream of events was deleted permanently, and accepts no more events."""


class FeedFenced(Refused):
    """Another connector has taken over the change feed, so this one may no longer write to it."""


class StalePosition(Refused):
    """The change feed already has this position of its source."""


class SourceError(Refused):
    """The database's configuration does not allow change data capture. Change it first."""


class SourceUnavailable(Refused):
    """A database does not answer. Its connector or projection tries again."""

    retriable = True


class LeaseHeld(Refused):
    """Another process holds the lease. `details` has its name and the time that is left."""

    retriable = True


class LeaseLost(Refused):
    """The lease has ended, or another process holds it. Stop the job, and acquire it again."""


class OffsetOutOfRange(Refused):
    """The partition no longer has this offset, or does not have it yet."""


class Throttled(Refused):
    """A limit on requests or bytes in flight is reached."""

    retriable = True


class BufferFull(Throttled, BufferError):
    """The producer's buffer has no space for the message, which was not accepted."""


class DiskFull(Refused):
    """The node's disk is full. The node continues by itself once there is space."""

    retriable = True


class TopicFull(Refused):
    """The unfinished work of a queue fills a partition up to its `retention_bytes`."""


class Unauthorized(Refused):
    """The other side does not accept our key."""


class Forbidden(Refused):
    """The cluster's rules do not let this user do it. `details` has the right that is missing."""


class ConfigError(Refused, ValueError):
    """A setting has an unknown name or a value that is not allowed."""


class RequestTimeout(Refused):
    """The deadline passed before anything was sent."""

    retriable = True


class ResultTimeout(RequestTimeout, TimeoutError):
    """A task has not finished within the timeout. It is not cancelled."""


class SignalTimeout(AegisError, TimeoutError):
    """A workflow has not got a signal within the timeout of its `wait_for`."""


class WorkflowChanged(AegisError):
    """The code of a workflow no longer fits its stored steps, so its run is held."""


class TaskNotFound(Refused):
    """No task has this ID."""


class InvalidBatch(Refused):
    """A record batch does not follow the format, or has a field that clients may not set."""


class InvalidTopic(Refused):
    """A topic's name or settings are not allowed."""


class UnsupportedPayload(Refused):
    """The key or payload cannot be encoded so that readers get an equal value. It is not sent."""


class KeyRequired(Refused):
    """A message for a compacted topic has no key."""


class UnsupportedVersion(Refused):
    """The two sides do not support a common version of the protocol."""


class WrongCluster(Refused):
    """The other side belongs to another cluster."""


class NotReady(Refused):
    """The node or partition is starting, stopping or between leaders."""

    retriable = True


class Unavailable(Refused):
    """No node could be reached in time; nothing was sent."""

    retriable = True


class SubjectErased(Refused):
    """The subject's key was destroyed, so no more data about this subject can be stored."""


class SubjectKeyMissing(Refused):
    """An event is encrypted with a key that this store lacks, and that was not destroyed."""


class WindowTooLarge(Refused):
    """One window of one key has more values than its limit."""


class TopologyChanged(Refused):
    """The state of the application was written by another topology."""


class OutcomeUnknown(AegisError):
    """The request was sent, but no answer came by the deadline, so it may have happened."""


class PartlyPublished(OutcomeUnknown):
    """Only some messages of one call are stored.

    `receipts` has their offsets; `failed` and `unknown` are positions in the input.
    """

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message, **details)
        self.receipts: list[Any] = details.get("receipts", [])
        self.failed: list[int] = details.get("failed", [])
        self.unknown: list[int] = details.get("unknown", [])


class Corruption(AegisError):
    """Stored bytes are damaged."""


class CorruptRecord(Corruption):
    """A record, batch or frame fails its check."""


class CorruptLog(Corruption):
    """A stored file, or its place in the directory, fails its check."""


class BackupDamaged(Corruption):
    """A file of a backup is missing, cut off or changed."""


class StorageFailed(AegisError):
    """A write or sync has failed. The shard stops using its files, without a retry."""


class StateDamaged(StorageFailed):
    """The local state of a task is damaged. It is deleted, and restored from its changelog."""

    retriable = True


class ProcessingFailed(AegisError):
    """A step of a processor has failed at a record, so the processor has stopped.

    `details` has the step, topic, partition and offset; `__cause__` is the original exception. The
    record is not processed: a restart begins with it again.
    """


class TaskFailed(AegisError):
    """A task has failed permanently. The properties describe its last attempt."""

    @property
    def error(self) -> str:
        """The error in one line, such as "KeyError: 'price'"."""
        return str(self.details.get("error", ""))

    @property
    def traceback(self) -> str:
        """The traceback in the worker; "" if there was no exception."""
        return str(self.details.get("traceback", ""))

    @property
    def error_class(self) -> str:
        """The path of the exception's class; "" if there was none, as after a crash."""
        return str(self.details.get("error_class", ""))


class TaskCancelled(AegisError):
    """A task has no result, because it was cancelled."""


class TaskExpired(AegisError):
    """A task did not run to its end, because it has expired or was skipped."""


class ResultExpired(AegisError):
    """A task has succeeded, but its result is no longer kept."""


class QueryFailed(AegisError):
    """DuckDB cannot answer a query: a column does not exist, or a value cannot be converted."""


class PeerViolation(AegisError):
    """The other side did not follow the protocol, so the connection is closed."""


class Misuse(AegisError, TypeError):
    """The call itself is wrong. Change the application."""


class InvariantBroken(BaseException):
    """The program has a bug. Nothing catches this error, so that the process ends: a process can
    be restarted, but a wrong log cannot be repaired."""

    def __init__(self, message: str, **details: Any) -> None:
        shown = ", ".join(f"{name}={value!r}" for name, value in details.items())
        super().__init__(f"{message} ({shown})" if shown else message)
        self.details = details


def invariant(condition: bool, message: str, /, **details: Any) -> None:
    """End the process if a condition is false that must always be true. This check also runs under
    `python -O`."""
    if not condition:
        raise InvariantBroken(message, **details)
