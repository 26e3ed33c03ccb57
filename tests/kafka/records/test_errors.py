"""Every error of ours has a code that makes a client do the right thing next."""

from __future__ import annotations

import pytest

from aegis_cluster import errors
from aegis_cluster.kafka.errors import (
    ErrorCode,
    code_of,
    coordinator_code_of,
    fetch_code_of,
    leader_code_of,
)

ALL = [
    error
    for error in vars(errors).values()
    if isinstance(error, type) and issubclass(error, errors.AegisError)
]
JAVA_EXPECTS_IN_FETCH = {0, 1, 3, 6, 9, 29, 56, 74, 75, 78, 100, 103, -1}
MAY_HAVE_HAPPENED = {ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND}
every_error = pytest.mark.parametrize("kind", ALL, ids=lambda kind: kind.__name__)


@every_error
def test_each_error_has_a_code_in_each_kind_of_answer(kind):
    error = kind("It has failed.")
    for find in (code_of, leader_code_of, fetch_code_of, coordinator_code_of):
        assert find(error) != ErrorCode.NONE


@every_error
def test_a_fetch_has_only_codes_that_java_expects(kind):
    assert fetch_code_of(kind("It has failed.")) in JAVA_EXPECTS_IN_FETCH


@every_error
def test_only_a_write_that_may_have_happened_is_reported_so(kind):
    may_have_happened = issubclass(kind, errors.OutcomeUnknown)
    assert (leader_code_of(kind("It has failed.")) in MAY_HAVE_HAPPENED) == may_have_happened


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        (errors.NotLeader, ErrorCode.NOT_LEADER_OR_FOLLOWER),
        (errors.ProducerFenced, ErrorCode.INVALID_PRODUCER_EPOCH),
        (errors.UnknownProducer, ErrorCode.UNKNOWN_PRODUCER_ID),
        (errors.MessageTooLarge, ErrorCode.MESSAGE_TOO_LARGE),
        (errors.TopicNotFound, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION),
        (errors.OutOfOrderSequence, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER),
        (errors.CorruptLog, ErrorCode.KAFKA_STORAGE_ERROR),
        (errors.BufferFull, ErrorCode.NOT_ENOUGH_REPLICAS),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_the_code_for_a_partition(kind, code):
    assert leader_code_of(kind("It has failed.")) is code
