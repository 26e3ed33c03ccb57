"""`LockedMessages` decides what a consumer fetches ahead and gives back, and which locks it
extends."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.client.subscriptions.holdings import LockedMessages, MessageLock, ReceivedBatch
from aegis_cluster.ids import LogId

if TYPE_CHECKING:
    from collections.abc import Iterable

LOCK_S = 8.0
"""With this lock time, `renewal_interval_s` is one second."""


def lock(offset: int) -> MessageLock:
    return MessageLock(LogId(1), offset, 1, 1)


def offsets(locks: Iterable[MessageLock]) -> list[int]:
    return [message.offset for message in locks]


def holding(
    count: int, *, at_most: int = 100, alone: bool = False, since: float = 0.0
) -> LockedMessages:
    """Holdings in which messages wait. Their offsets stand for them."""
    held = LockedMessages(at_most, LOCK_S)
    numbers = range(count)
    held.add(ReceivedBatch(since, [lock(n) for n in numbers], list(numbers), alone))
    return held


def test_nothing_is_fetched_ahead_before_the_program_settles_messages() -> None:
    held = LockedMessages(100, LOCK_S)
    assert held.wanted(0, now=0) == 0
    assert held.wanted(1, now=0) == 1
    held.add(ReceivedBatch(0, [lock(0)], [0]))
    held.take(1, now=0)
    assert held.wanted(0, now=0) == 0, "the program may handle this message for hours"
    held.settled([lock(0)], now=0.5)
    assert held.wanted(0, now=0.6) == 1
    assert held.wanted(1, now=0.6) == 2
    assert held.wanted(0, now=1.6) == 0, "the program has settled nothing within the last moment"


def test_a_fast_program_fetches_ahead_up_to_its_limit() -> None:
    held = holding(80)
    held.settled([lock(n) for n in held.take(80, now=0)], now=0)
    assert held.wanted(500, now=0) == 100
    held.add(ReceivedBatch(0, [lock(n) for n in range(70)], list(range(70))))
    assert held.wanted(0, now=0) == 0, "a request for ten messages is not worth it"
    assert held.wanted(80, now=0) == 30


def test_messages_that_the_program_does_not_ask_for_are_given_back() -> None:
    held = holding(3)
    assert held.take(1, now=2.9) == [0]
    assert not held.is_stale(now=3.0)
    assert held.is_stale(now=3.1)
    assert held.take(1, now=3.1) == [], "its lock may end before the program has handled it"
    assert offsets(held.give_up()) == [1, 2]
    assert (held.waiting, held.free) == (0, 99)


def test_a_message_on_its_last_delivery_is_returned_alone() -> None:
    held = holding(2)
    held.add(ReceivedBatch(0, [lock(n) for n in (2, 3)], [2, 3], alone=True))
    held.add(ReceivedBatch(0, [lock(4)], [4]))
    assert [held.take(10, now=0) for _ in range(4)] == [[0, 1], [2], [3], [4]]


def test_a_batch_keeps_its_locks_while_its_messages_are_settled_in_order() -> None:
    held = holding(5)
    held.take(5, now=0)
    assert offsets(held.extend(now=1)) == [0, 1, 2, 3, 4], "the program has just received them"
    assert held.extend(now=2) == []
    held.settled([lock(0), lock(2)], now=6)
    assert offsets(held.extend(now=6)) == [3, 4], (
        "the program has skipped 1 and may have forgotten it"
    )
    held.forget_lost(now=9)
    assert offsets(held.in_hand) == [3, 4]
    assert held.extend(now=13) == [], "a program that settles nothing keeps no locks"
    held.forget_lost(now=14)
    assert held.in_hand == []


def test_extending_one_lock_extends_the_messages_behind_it() -> None:
    held = holding(4)
    held.take(4, now=0)
    held.extend(now=0)
    for now in range(6, 60, 6):
        held.extended(lock(1), now)
        assert offsets(held.extend(now)) == [1, 2, 3]
        held.forget_lost(now)
    held.settled([lock(2)], now=60)
    for now in range(60, 90, 6):
        held.extended(lock(1), now)
        held.extend(now)
        held.forget_lost(now)
    assert offsets(held.in_hand) == [1], "3 is not extended with 1 after 2 was settled"


def test_messages_that_were_put_back_are_taken_first() -> None:
    held = holding(4)
    assert held.take(3, now=0) == [0, 1, 2]
    held.settled([lock(0)], now=0)
    held.put_back([(lock(n), n) for n in range(3)], now=0)
    assert held.take(10, now=0) == [1, 2, 3]


@pytest.mark.parametrize("lock_s", [0.1, 1.0, 8.0, 43_200.0])
def test_a_message_waits_for_less_than_half_of_its_lock_time(lock_s: float) -> None:
    held = LockedMessages(10, lock_s)
    assert held.renewal_interval_s <= 1
    held.add(ReceivedBatch(0, [lock(0)], [0]))
    assert held.is_stale(now=lock_s / 2)


def test_a_new_coordinator_extends_the_locks_of_messages_in_hand() -> None:
    held = holding(3)
    held.take(3, now=0)
    held.extend(now=0)
    held.settled([lock(0)], now=0)
    held.extend(now=0)
    held.move_all()
    assert offsets(held.extend(now=1)) == [1, 2]
