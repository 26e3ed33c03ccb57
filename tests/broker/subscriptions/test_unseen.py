"""Only deliveries that a program saw count as tries; on its last try a message is shown alone."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgpack
import msgspec
import pytest

from aegis_cluster.broker import command_log
from aegis_cluster.broker.subscriptions import live, settling
from aegis_cluster.broker.subscriptions.repairs import FailedMessageRequests
from aegis_cluster.broker.subscriptions.table import SubscriptionTable
from aegis_cluster.errors import MessageTooLarge
from aegis_cluster.wire.messages.subscription_admin import ReplayParked
from aegis_cluster.wire.messages.subscriptions import SettleRange
from aegis_cluster.wire.protocol import NUMBER_MAX
from tests.broker.subscriptions.model import KEY, LOG, Exchange, Model, deliveries_in
from tests.broker.subscriptions.test_coordinator import (
    ORDERED,
    PLAIN,
    TIMEOUT_MS,
    accepted,
    filled,
    taken,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.subscriptions.commands import Rules

ONCE = PLAIN._replace(max_deliveries=1)


def handed(
    model: Model, consumer: str, want: int = 10, asked: int | None = None
) -> dict[int, tuple[int, bool]]:
    exchange = model.poll(consumer, want, asked=asked)
    model.partition.commit()
    return deliveries_in(exchange) if exchange.answer is not None else {}


def parked(model: Model) -> list[int]:
    model.partition.commit()
    return sorted(model.partition.state_machine.table.subscriptions[KEY].of(LOG).parked)


@pytest.mark.parametrize("rules", [ONCE, ONCE._replace(ordered=True)], ids=["plain", "ordered"])
def test_a_prefetched_message_loses_no_try_when_its_lock_expires(rules: Rules) -> None:
    model = filled(rules, 4, [1, 2, 3, 4])
    for _ in range(3):
        assert len(handed(model, "a", asked=0)) == 4
        model.pass_time(TIMEOUT_MS + 100)
    assert handed(model, "a", asked=1) == dict.fromkeys(range(4), (1, False))
    model.pass_time(TIMEOUT_MS + 100)
    assert handed(model, "b") == dict.fromkeys((1, 2, 3), (1, False))
    assert parked(model) == [0], "the program had asked for this message"


def test_a_prefetched_message_loses_no_try_when_its_consumer_dies() -> None:
    model = filled(ONCE)
    assert len(handed(model, "a", asked=1)) == 4
    assert accepted(model, "a", "extend", 2, 1), "the program has received it by now"
    model.coordinator.client_gone("a")
    model.pass_time(400)
    assert handed(model, "b") == dict.fromkeys((1, 3), (1, False))
    assert parked(model) == [0, 2]


def test_all_messages_of_an_older_consumer_count_as_shown() -> None:
    model = filled(ONCE)
    assert len(taken(model, "a")) == 4
    model.pass_time(TIMEOUT_MS + 100)
    assert handed(model, "b") == {}
    assert parked(model) == [0, 1, 2, 3]


def test_the_next_coordinator_does_not_count_prefetched_deliveries_either() -> None:
    model = filled(ONCE)
    handed(model, "a", asked=0)
    model.pass_time(TIMEOUT_MS + 100)
    model.partition.commit()
    model.fail_over()
    model.report(4, 4)
    model.pass_time(50)
    assert handed(model, "b") == dict.fromkeys(range(4), (1, False))


def test_a_new_coordinator_learns_the_holder_when_a_lock_is_extended() -> None:
    model = filled()
    taken(model, "a", want=2)
    model.fail_over()
    model.poll("a", want=0)
    assert accepted(model, "a", "extend", 0, 1)
    model.coordinator.client_gone("a")
    model.pass_time(400)
    assert taken(model, "b") == {0: 2}
    model.pass_time(TIMEOUT_MS - 300)
    assert taken(model, "c") == {1: 2}, "its lock has expired"


@pytest.mark.parametrize(
    ("silent_ends", "released"),
    [
        ({"a": True, "keeper": False}, {0: 2}),
        ({"keeper": False, "a": True}, {0: 2}),
        ({"a": True, "keeper": True}, {}),
        ({"a": True}, {}),
        ({"keeper": False}, {}),
    ],
)
def test_a_blocked_worker_keeps_only_its_job_and_only_until_it_dies(
    silent_ends: dict[str, bool], released: dict[int, int]
) -> None:
    model = filled(PLAIN._replace(ack_timeout_ms=3_600_000), count=2)
    handed(model, "a", asked=1)
    for _ in range(3):
        model.settle_all("a", NUMBER_MAX, SettleRange("extend", LOG, 0, 1, 1, 0, ""), over="keeper")
        model.pass_time(7_500)
    assert handed(model, "b") == {1: (1, False)}
    for connection, was_silent in silent_ends.items():
        model.coordinator.client_gone(connection, was_silent=was_silent)
    model.pass_time(400)
    assert taken(model, "b") == released


def test_no_message_stays_locked_when_all_consumers_died_with_the_coordinator() -> None:
    """This happens in an embedded engine when its process ends."""
    model = filled()
    assert taken(model, "a", want=2) == {0: 1, 1: 1}
    model.fail_over(consumers_are_dead=True)
    model.report(0, 4)
    model.pass_time(50)
    assert taken(model, "b") == {0: 2, 1: 2, 2: 1, 3: 1}


def test_a_crash_on_the_last_try_parks_only_the_message_that_was_shown() -> None:
    """One of these messages ends every process that handles it. The others only came with it."""
    model = filled(PLAIN, 4)
    for tries in (1, 2):
        assert handed(model, "a") == dict.fromkeys(range(4), (tries, False))
        model.coordinator.client_gone("a")
        model.pass_time(400)
    assert handed(model, "a") == dict.fromkeys(range(4), (3, True))
    model.coordinator.client_gone("a")  # it has shown only the first message
    model.pass_time(400)
    assert parked(model) == [0]
    assert handed(model, "b") == dict.fromkeys((1, 2, 3), (3, True))


def test_a_replay_keeps_the_delivery_count_and_grants_all_tries_again() -> None:
    model = filled(ONCE, 1)
    handed(model, "a", asked=0)
    assert accepted(model, "a", "release", 0, 1)
    assert handed(model, "a") == {0: (1, False)}
    assert accepted(model, "a", "nack", 0, 2)
    assert parked(model) == [0]
    FailedMessageRequests(store=None, authorizer=None).resolve_parked(
        model.coordinator, Exchange(), ReplayParked(*KEY, None)
    )
    assert handed(model, "a")[0][0] > 1
    model.coordinator.client_gone("a")
    model.pass_time(400)
    assert parked(model) == [0]


def test_a_message_that_cannot_be_parked_can_still_be_acknowledged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(settling, "SUBSCRIPTION_PARKED_MAX", 1)
    model = filled()
    taken(model, "a")
    assert accepted(model, "a", "park", 0, 1)
    exchange = model.settle("a", "park", 1, 1)
    model.partition.commit()
    assert exchange.answer == [[[LOG, 1, 2]], [[LOG, 1, 2]]]
    assert accepted(model, "a", "ack", 1, 1), "the message is still held"


def test_many_parked_messages_are_committed_in_several_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(live, "PARKS_OF_A_BATCH", 2)
    model = filled(count=7)
    taken(model, "a")
    frames = len(model.partition.frames)
    exchange = model.settle_all("a", 1, SettleRange("park", LOG, 0, 7, 1, 0, "reason"))
    assert parked(model) == list(range(7))
    assert exchange.answer == [[], []]
    assert len(model.partition.frames) == frames + 4


def test_a_settlement_that_cannot_be_encoded_changes_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    model = filled(count=1)
    taken(model, "a")

    def refuse(_: object, compression: str) -> None:
        raise MessageTooLarge("too many words")

    with monkeypatch.context() as patch:
        patch.setattr(command_log, "encode_batch", refuse)
        with pytest.raises(MessageTooLarge):
            model.settle("a", "ack", 0, 1)
    assert accepted(model, "a", "ack", 0, 1)


def test_a_consumer_that_wants_no_wait_is_answered_without_messages() -> None:
    model = filled(ORDERED, 1, [1])
    assert model.poll("a", at_once=True).answer is None, "a delivery is not committed yet"
    model.partition.commit()
    exchange = model.poll("a", at_once=True)
    assert exchange.answer is not None
    assert exchange.answer[1] == []
    assert model.poll("a").answer is None


@pytest.mark.parametrize("rules", [ONCE, ONCE._replace(ordered=True)], ids=["plain", "ordered"])
def test_the_next_coordinator_repeats_a_reply_that_was_lost(rules: Rules) -> None:
    model = filled(rules, 4, [1, 2, 3, 4])
    assert taken(model, "a", 1) == {0: 1}
    assert taken(model, "a", 2) == {1: 1, 2: 1}
    lost = model.polls
    assert taken(model, "b", 1) == {3: 1}
    model.fail_over()
    model.pass_time(TIMEOUT_MS - 100)
    again = model.poll("a", 2, number=lost)
    model.partition.commit()
    assert deliveries_in(again) == {1: (1, False), 2: (1, False)}
    model.pass_time(200)
    assert parked(model) == [0, 3], "the repeated messages have new locks"
    assert accepted(model, "a", "ack", 1, 1)


def test_a_reply_is_not_repeated_for_messages_that_another_consumer_has_got_since() -> None:
    model = filled(count=2)
    assert taken(model, "a") == {0: 1, 1: 1}
    lost = model.polls
    model.pass_time(TIMEOUT_MS + 100)
    assert taken(model, "b") == {0: 2, 1: 2}
    model.fail_over()
    again = model.poll("a", number=lost, at_once=True)
    model.partition.commit()
    assert deliveries_in(again) == {}


def test_replies_are_in_snapshots_and_those_of_settled_messages_go() -> None:
    model = filled()
    taken(model, "a", 1)
    taken(model, "b", 1)
    assert accepted(model, "a", "ack", 0, 1)
    taken(model, "c", 1)
    table, copy = model.partition.state_machine.table, SubscriptionTable()
    for chunk in table.slices():
        copy.add(msgpack.unpackb(msgspec.msgpack.encode(chunk)))
    assert [*table.subscriptions[KEY].replies] == ["b", "c"]
    assert copy.subscriptions[KEY].replies == table.subscriptions[KEY].replies
