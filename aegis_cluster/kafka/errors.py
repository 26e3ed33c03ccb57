"""Our errors as Kafka's error codes.

The idea: a code decides what a client does next, so each table below answers that question for one
kind of request: find the leader again, try again, reset the position, or give up.

The rules it protects: a write that may have happened is never reported as one that has not. And a
fetch gets only codes that Java's consumer expects, because it stops at any other.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import TYPE_CHECKING, Final

from aegis_cluster import errors

if TYPE_CHECKING:
    from aegis_cluster.errors import AegisError

    Codes = Mapping[type[AegisError], "ErrorCode"]


class ErrorCode(IntEnum):
    """Kafka's numbers and names, as far as we use them."""

    UNKNOWN_SERVER_ERROR = -1
    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    UNKNOWN_PRODUCER_ID = 59
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    LISTENER_NOT_FOUND = 72
    UNSUPPORTED_COMPRESSION_TYPE = 76
    MEMBER_ID_REQUIRED = 79
    PREFERRED_LEADER_NOT_AVAILABLE = 80
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    ELIGIBLE_LEADERS_NOT_AVAILABLE = 83
    ELECTION_NOT_NEEDED = 84
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FETCH_SESSION_TOPIC_ID_ERROR = 106
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    TRANSACTION_ABORTABLE = 120
    INVALID_RECORD_STATE = 121
    SHARE_SESSION_NOT_FOUND = 122
    INVALID_SHARE_SESSION_EPOCH = 123
    INVALID_REGULAR_EXPRESSION = 128
    SHARE_SESSION_LIMIT_REACHED = 133


_CODES: Final[Codes] = {
    errors.AegisError: ErrorCode.UNKNOWN_SERVER_ERROR,
    errors.TopicNotFound: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    errors.TopicExists: ErrorCode.TOPIC_ALREADY_EXISTS,
    errors.InvalidTopic: ErrorCode.INVALID_TOPIC_EXCEPTION,
    errors.ConfigError: ErrorCode.INVALID_CONFIG,
    errors.MessageTooLarge: ErrorCode.MESSAGE_TOO_LARGE,
    errors.InvalidBatch: ErrorCode.INVALID_RECORD,
    errors.UnsupportedPayload: ErrorCode.INVALID_RECORD,
    errors.KeyRequired: ErrorCode.INVALID_RECORD,
    errors.OutOfOrderSequence: ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER,
    errors.ProducerFenced: ErrorCode.INVALID_PRODUCER_EPOCH,
    errors.UnknownProducer: ErrorCode.UNKNOWN_PRODUCER_ID,
    errors.TransactionAborted: ErrorCode.INVALID_TXN_STATE,
    errors.NoOpenTransaction: ErrorCode.INVALID_TXN_STATE,
    errors.GroupNotFound: ErrorCode.GROUP_ID_NOT_FOUND,
    errors.GroupNotEmpty: ErrorCode.NON_EMPTY_GROUP,
    errors.MemberFenced: ErrorCode.UNKNOWN_MEMBER_ID,
    errors.MemberInUse: ErrorCode.FENCED_INSTANCE_ID,
    errors.OffsetOutOfRange: ErrorCode.OFFSET_OUT_OF_RANGE,
    errors.Unauthorized: ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
    errors.UnsupportedVersion: ErrorCode.UNSUPPORTED_VERSION,
    errors.NotLeader: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.NotEnoughReplicas: ErrorCode.NOT_ENOUGH_REPLICAS,
    errors.NotReady: ErrorCode.REQUEST_TIMED_OUT,
    errors.Unavailable: ErrorCode.REQUEST_TIMED_OUT,
    errors.RequestTimeout: ErrorCode.REQUEST_TIMED_OUT,
    errors.Throttled: ErrorCode.REQUEST_TIMED_OUT,
    errors.DiskFull: ErrorCode.KAFKA_STORAGE_ERROR,
    errors.TopicFull: ErrorCode.POLICY_VIOLATION,
    errors.OutcomeUnknown: ErrorCode.REQUEST_TIMED_OUT,
    errors.Corruption: ErrorCode.KAFKA_STORAGE_ERROR,
    errors.StorageFailed: ErrorCode.KAFKA_STORAGE_ERROR,
    errors.PeerViolation: ErrorCode.INVALID_REQUEST,
}

_LEADER_CODES: Final[Codes] = {
    **_CODES,
    errors.NotReady: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.Unavailable: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.RequestTimeout: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.Throttled: ErrorCode.NOT_ENOUGH_REPLICAS,
    errors.DiskFull: ErrorCode.NOT_ENOUGH_REPLICAS,
}
"""A write that certainly did not happen is never answered with REQUEST_TIMED_OUT, which says that
it may have."""

_FETCH_CODES: Final[Codes] = {
    errors.AegisError: ErrorCode.UNKNOWN_SERVER_ERROR,
    errors.TopicNotFound: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    errors.OffsetOutOfRange: ErrorCode.OFFSET_OUT_OF_RANGE,
    errors.Unauthorized: ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    errors.NotLeader: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.NotReady: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.Unavailable: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.RequestTimeout: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.OutcomeUnknown: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.Throttled: ErrorCode.NOT_LEADER_OR_FOLLOWER,
    errors.Corruption: ErrorCode.KAFKA_STORAGE_ERROR,
    errors.StorageFailed: ErrorCode.KAFKA_STORAGE_ERROR,
}

_COORDINATOR_CODES: Final[Codes] = {
    **_CODES,
    errors.NotLeader: ErrorCode.NOT_COORDINATOR,
    errors.NotEnoughReplicas: ErrorCode.NOT_COORDINATOR,
    errors.NotReady: ErrorCode.NOT_COORDINATOR,
    errors.Unavailable: ErrorCode.NOT_COORDINATOR,
    errors.RequestTimeout: ErrorCode.NOT_COORDINATOR,
    errors.Throttled: ErrorCode.NOT_COORDINATOR,
    errors.DiskFull: ErrorCode.NOT_COORDINATOR,
    errors.OutcomeUnknown: ErrorCode.NOT_COORDINATOR,
    errors.Corruption: ErrorCode.NOT_COORDINATOR,
    errors.StorageFailed: ErrorCode.NOT_COORDINATOR,
}
"""All requests to coordinators may be repeated, and all clients know this code in each of them."""


def code_of(error: AegisError | Refusal) -> ErrorCode:
    """Return the code for an answer about the cluster or its topics."""
    return _code(_CODES, error)


def leader_code_of(error: AegisError | Refusal) -> ErrorCode:
    """Return the code for one partition, in the answer to anything but a fetch."""
    return _code(_LEADER_CODES, error)


def fetch_code_of(error: AegisError) -> ErrorCode:
    """Return the code for one partition in the answer to a fetch."""
    return _code(_FETCH_CODES, error)


def coordinator_code_of(error: AegisError | Refusal) -> ErrorCode:
    """Return the code for an answer about a group or a transaction."""
    return _code(_COORDINATOR_CODES, error)


def _code(codes: Codes, error: AegisError | Refusal) -> ErrorCode:
    """Return the code of the error's class, or of its nearest parent that has one."""
    if isinstance(error, Refusal):
        return error.code
    # "stranger": the producer id does not belong to the transactional id.
    if isinstance(error, errors.ProducerFenced) and error.details.get("stranger"):
        return ErrorCode.INVALID_PRODUCER_ID_MAPPING
    return next(codes[kind] for kind in type(error).__mro__ if kind in codes)


class Refusal(Exception):
    """A refusal for which Kafka has a more exact code than we have an error."""

    def __init__(self, code: ErrorCode, why: str = "") -> None:
        super().__init__(why)
        self.code = code


def refusal_of(error: AegisError | Refusal) -> tuple[ErrorCode, str]:
    """Return the code and the message for an answer about the cluster or its topics."""
    is_policy = type(error) is errors.Refused  # such as a limit, or the last administrator
    return ErrorCode.POLICY_VIOLATION if is_policy else code_of(error), str(error)[:1_000]
