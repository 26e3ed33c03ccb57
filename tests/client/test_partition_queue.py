"""A producer's queue keeps order over retries, against a model of a leader that fails often."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.broker.replica.producer_state import BatchDecision
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.client.publish.partition_queue import (
    EPOCH_MAX,
    SEQUENCES,
    Outcome,
    PartitionQueue,
    PendingBatch,
)
from aegis_cluster.errors import (
    AegisError,
    InvalidBatch,
    MessageTooLarge,
    NotLeader,
    OutcomeUnknown,
    OutOfOrderSequence,
    Refused,
    RequestTimeout,
    TransactionAborted,
)
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.limits import BATCH_BYTES_MAX, PRODUCER_WINDOW_BATCHES
from aegis_cluster.wire.batch import BatchBuilder, batch_header, decode_batch

if TYPE_CHECKING:
    from collections.abc import Callable

COUNT = 30


class Results:
    """Keeps the outcome of each batch by its number."""

    def __init__(self) -> None:
        self.of: dict[int, Outcome | AegisError] = {}

    def callback(self, number: int) -> Callable[[Outcome | AegisError], None]:
        def done(result: Outcome | AegisError) -> None:
            assert number not in self.of, "a batch ends once"
            self.of[number] = result

        return done


def queue_with(
    count: int, *, deadline: float = 100.0, results: Results | None = None
) -> tuple[PartitionQueue, Results]:
    results = results or Results()
    queue = PartitionQueue(producer_id=7)
    for number in range(count):
        builder = BatchBuilder()
        builder.append_rows([(1, None, str(number).encode(), [])])
        done = results.callback(number)
        queue.add(PendingBatch(builder, deadline, done, count=1))
    return queue, results


def take(queue: PartitionQueue, now: float = 0.0) -> PendingBatch:
    assert queue.can_send(now)
    batch = queue.take()
    assert batch is not None
    return batch


def test_sequences_are_consecutive_and_do_not_change_in_retries() -> None:
    queue, _ = queue_with(2)
    first, second = take(queue), take(queue)
    assert [first.sequence, second.sequence] == [0, 1]
    queue.retry(second, unanswered=True, at=0)
    queue.retry(first, unanswered=True, at=0)
    assert [take(queue).sequence, take(queue).sequence] == [0, 1]


def test_the_window_bounds_what_is_in_flight() -> None:
    queue, _ = queue_with(PRODUCER_WINDOW_BATCHES + 1)
    for _ in range(PRODUCER_WINDOW_BATCHES):
        take(queue)
    assert not queue.can_send(0)


def test_after_a_refusal_nothing_is_sent_until_all_batches_in_flight_are_answered() -> None:
    queue, _ = queue_with(3)
    first, second = take(queue), take(queue)
    queue.retry(first, unanswered=False, at=0)
    assert not queue.can_send(0)
    queue.refused(second, OutOfOrderSequence("behind the first"))
    assert [take(queue) is first, take(queue) is second, take(queue).sequence] == [True, True, 2]


def test_a_final_refusal_moves_the_rest_to_a_new_epoch() -> None:
    queue, results = queue_with(2)
    first, second = take(queue), take(queue)
    queue.refused(first, InvalidBatch("broken"))
    queue.refused(second, OutOfOrderSequence("a gap"))
    assert isinstance(results.of[0], InvalidBatch)
    again = take(queue)
    assert again is second
    header = batch_header(again.data)
    assert (header.producer_epoch, header.base_sequence) == (1, 0)
    assert decode_batch(again.data)[0].value == b"1"


def test_in_a_transaction_one_failed_batch_ends_all_batches() -> None:
    queue, results = queue_with(5)
    queue.transactional, queue.epoch = True, 9
    first, second, third = take(queue), take(queue), take(queue)
    header = batch_header(third.data)
    assert (header.is_transactional, header.producer_epoch, header.base_sequence) == (True, 9, 2)
    queue.retry(third, unanswered=True, at=0.0)
    queue.refused(first, InvalidBatch("broken"))
    assert isinstance(results.of[0], InvalidBatch)
    assert all(isinstance(results.of[number], TransactionAborted) for number in (2, 3, 4))
    queue.refused(second, OutOfOrderSequence("a gap"))
    assert isinstance(results.of[1], TransactionAborted)
    queue.add(PendingBatch(BatchBuilder(), 100.0, results.callback(5)))
    assert isinstance(results.of[5], TransactionAborted)
    assert not queue.can_send(0.0)


def test_in_a_transaction_all_batches_end_at_the_first_deadline() -> None:
    queue, results = queue_with(2, deadline=1.0)
    for number in (2, 3):
        queue.add(PendingBatch(BatchBuilder(), 100.0, results.callback(number)))
    queue.transactional = True
    queue.retry(take(queue), unanswered=True, at=0.0)
    queue.retry(take(queue), unanswered=True, at=0.0)
    queue.expire(2.0)
    assert isinstance(results.of[0], OutcomeUnknown)
    assert all(isinstance(results.of[number], TransactionAborted) for number in (1, 2, 3))
    queue.expire(3.0)


def test_a_refusal_after_an_unanswered_try_is_unknown() -> None:
    queue, results = queue_with(1)
    queue.retry(take(queue), unanswered=True, at=0)
    queue.refused(take(queue), InvalidBatch("broken"))
    assert isinstance(results.of[0], OutcomeUnknown)


def test_at_the_deadline_unsent_batches_time_out_and_sent_ones_are_unknown() -> None:
    queue, results = queue_with(2, deadline=5.0)
    take(queue)
    queue.expire(5.0)
    assert isinstance(results.of[0], OutcomeUnknown)
    assert isinstance(results.of[1], RequestTimeout)
    assert not queue.waiting
    assert not queue.in_flight


def test_a_refused_batch_that_expires_is_certainly_not_stored() -> None:
    queue, results = queue_with(1, deadline=5.0)
    queue.retry(take(queue), unanswered=False, at=0)
    queue.expire(5.0)
    assert isinstance(results.of[0], RequestTimeout)


def test_a_late_answer_to_an_expired_batch_changes_nothing() -> None:
    queue, results = queue_with(1, deadline=5.0)
    batch = take(queue)
    queue.expire(5.0)
    queue.acknowledged(batch, (3, 1))
    assert isinstance(results.of[0], OutcomeUnknown)


def test_an_unanswered_batch_of_an_ended_epoch_is_never_sent_again() -> None:
    queue, results = queue_with(2)
    first, second = take(queue), take(queue)
    queue.retry(second, unanswered=True, at=0)
    queue.refused(first, InvalidBatch("broken"))
    assert queue.take() is None
    assert isinstance(results.of[1], OutcomeUnknown)


@pytest.mark.parametrize("seed", range(300))
def test_no_batch_is_lost_duplicated_or_reordered(seed: int) -> None:
    """The leader loses requests and answers. It still stores acknowledged batches once and in
    order. Batches with an unknown outcome may be stored, and refused ones are not."""
    rng = random.Random(seed)
    queue, results = queue_with(COUNT, deadline=400.0 if rng.random() < 0.5 else 60.0)
    log = serve(queue, results, ProducerTable(), rng)
    judge(seed, results, log)


@pytest.mark.parametrize("seed", range(60))
def test_no_batch_is_lost_when_sequences_wrap_and_epochs_run_out(seed: int) -> None:
    rng = random.Random(seed)
    queue, results = queue_with(COUNT, deadline=400.0 if rng.random() < 0.5 else 60.0)
    queue.epoch, queue.next_sequence = EPOCH_MAX - 2, SEQUENCES - 3
    table = ProducerTable()
    table.add([[7, EPOCH_MAX - 2, [[0, SEQUENCES - 4, 0, 0, 1]]]])
    log = serve(queue, results, table, rng)
    judge(seed, results, log)


def serve(
    queue: PartitionQueue, results: Results, table: ProducerTable, rng: random.Random
) -> list[int]:
    """Let an unreliable leader answer until every batch has ended, and return its log."""
    count, index = COUNT, 0
    log: list[int] = []
    now = 0.0
    while len(results.of) < count:
        now += 1.0
        assert now < 3000, "some batches never end"
        queue.expire(now)
        if queue.needs_producer_id and rng.random() < 0.5:
            queue.renew(queue.producer_id + 1)
        while queue.can_send(now) and rng.random() < 0.9:
            queue.take()
        for batch in list(queue.in_flight):
            chance = rng.random()
            if chance < 0.3:
                continue  # still under way
            if chance < 0.4:  # the request is lost
                queue.retry(batch, unanswered=True, at=now + rng.random() * 3)
                continue
            if chance < 0.5:
                queue.retry(batch, unanswered=False, at=now + rng.random() * 3)
                continue
            header = batch_header(batch.data)
            decision = table.decide(header)
            if decision == BatchDecision():
                index += 1
                place = {"index": LogIndex(index), "offset": RecordOffset(len(log))}
                table.apply(header, **place, time_ms=1)  # type: ignore[arg-type]
                log.append(int(decode_batch(batch.data)[0].value or b""))
                outcome = len(log) - 1
            elif decision.known is not None:
                outcome = decision.known.offset
            else:
                assert decision.error is not None
                queue.refused(batch, decision.error)
                continue
            if chance < 0.6:  # the answer is lost
                queue.retry(batch, unanswered=True, at=now)
            else:
                queue.acknowledged(batch, (outcome, 1))
    return log


def judge(seed: int, results: Results, log: list[int]) -> None:
    assert len(set(log)) == len(log), f"seed {seed}: stored twice {log}"
    assert log == sorted(log), f"seed {seed}: out of order {log}"
    for number, result in results.of.items():
        if isinstance(result, tuple):
            assert log[result[0]] == number, f"seed {seed}: {number} is not at its offset"
        elif isinstance(result, Refused):
            assert number not in log, f"seed {seed}: {number} was refused and stored"
        else:
            assert isinstance(result, OutcomeUnknown), f"seed {seed}"


def test_after_the_last_epoch_the_queue_needs_a_new_producer_id() -> None:
    """KIP-98: an epoch is an int16, and 32,767 is never given out."""
    queue, results = queue_with(3)
    queue.epoch = EPOCH_MAX
    first = take(queue)
    assert (queue.producer_id, batch_header(first.data).producer_epoch) == (7, EPOCH_MAX)
    second = take(queue)
    queue.retry(second, unanswered=True, at=0)
    queue.refused(first, InvalidBatch("no"))
    assert queue.needs_producer_id
    assert not queue.can_send(1.0), "there is no further epoch"
    queue.renew(8)
    assert not queue.needs_producer_id
    assert queue.take() is None, "a batch that may be stored under the old id is not sent again"
    assert isinstance(results.of[1], OutcomeUnknown)
    header = batch_header(take(queue).data)
    assert (header.producer_id, header.producer_epoch, header.base_sequence) == (8, 0, 0)


def test_a_batch_that_cannot_be_encoded_fails_alone() -> None:
    queue, results = queue_with(0)
    for number in range(3):
        builder = BatchBuilder()
        for _ in range(2 if number == 1 else 1):
            builder.append_rows([(1, None, bytes(BATCH_BYTES_MAX // 2), [])])
        queue.add(PendingBatch(builder, 100.0, results.callback(number), count=1))
    assert (take(queue).sequence, queue.take(), take(queue).sequence) == (0, None, 1)
    assert isinstance(results.of[1], MessageTooLarge)


def test_sequences_continue_at_zero_after_the_largest() -> None:
    queue, _ = queue_with(3)
    queue.next_sequence = SEQUENCES - 1
    assert [batch_header(take(queue).data).base_sequence for _ in range(3)] == [SEQUENCES - 1, 0, 1]


def test_retriable_refusals_keep_the_epoch() -> None:
    queue, _ = queue_with(1)
    queue.retry(take(queue), unanswered=isinstance(NotLeader("no"), OutcomeUnknown), at=0)
    assert take(queue).epoch == 0


def test_closing_ends_sent_batches_as_unknown_and_unsent_ones_as_timed_out() -> None:
    queue, results = queue_with(3)
    queue.take()
    queue.problem = NotLeader("no leader")
    queue.close()
    assert [type(results.of[number]) for number in range(3)] == [
        OutcomeUnknown,
        RequestTimeout,
        RequestTimeout,
    ]
    for outcome in results.of.values():
        assert "closed before" in str(outcome)
        assert str(outcome).endswith("An earlier attempt: no leader")
    assert queue.unfinished == 0


def test_closing_with_an_error_ends_every_batch_with_it() -> None:
    queue, results = queue_with(2)
    queue.take()
    why = TransactionAborted("It is over.")
    queue.close(why)
    assert list(results.of.values()) == [why, why]


@pytest.mark.parametrize(("pause_s", "expected"), [(3_600, (0, 1)), (7 * 24 * 3_600, (1, 0))])
def test_a_producer_that_may_be_forgotten_starts_a_new_epoch(pause_s, expected) -> None:
    queue = PartitionQueue(producer_id=7)
    for since in (5.0, 5.0 + pause_s):
        builder = BatchBuilder()
        builder.append_rows([(0, None, b"value", ())])
        queue.add(PendingBatch(builder, since + 100, lambda _: None, 1, since))
        batch = queue.take()
        queue.acknowledged(batch, (0, 0))
    assert (batch.epoch, batch.sequence) == expected
