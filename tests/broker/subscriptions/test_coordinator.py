"""A subscription keeps its promises on a log that a test commits and loses as it likes."""

from __future__ import annotations

import contextlib
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from aegis_cluster.broker.subscriptions import dispatcher
from aegis_cluster.broker.subscriptions.commands import (
    CODEC,
    Configure,
    Create,
    DelayedRetry,
    DeliveredRange,
    Drop,
    OffsetRun,
    Park,
    RecordDelivery,
    Replay,
    Reset,
    Rules,
    Settle,
    SettleOnCommit,
)
from aegis_cluster.broker.subscriptions.coordinator import REJOIN_MS
from aegis_cluster.broker.subscriptions.ranges import Ranges
from aegis_cluster.broker.subscriptions.repairs import FailedMessageRequests
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.errors import (
    ConfigError,
    CorruptRecord,
    NotLeader,
    NotReady,
    ProducerFenced,
    SubscriptionInUse,
    SubscriptionNotFound,
)
from aegis_cluster.ids import ProducerId
from aegis_cluster.wire.markers import Marker
from aegis_cluster.wire.messages.subscription_admin import (
    DeleteSubscription,
    ReplayParked,
    ResetSubscription,
)
from aegis_cluster.wire.messages.subscriptions import (
    DeadLetterEntry,
    LeaveSubscription,
    SettleRange,
    StartOffset,
)
from tests.broker.subscriptions.model import (
    KEY,
    LOG,
    TOKEN,
    Exchange,
    FakePartition,
    Model,
    dead_letters,
    leases,
)

TIMEOUT_MS = 1_000
PLAIN = Rules(TIMEOUT_MS, 3, "", "round_robin", ordered=False)
ORDERED = PLAIN._replace(ordered=True)
PINNED = PLAIN._replace(strategy="pinned")


def filled(rules: Rules = PLAIN, count: int = 4, keys: list[int | None] | None = None) -> Model:
    model = Model(rules)
    assert model.report(0, count, keys if rules.keyed else None) == count
    return model


def taken(model: Model, consumer: str, want: int = 10) -> dict[int, int]:
    exchange = model.poll(consumer, want)
    model.partition.commit()
    return leases(exchange)


def accepted(model: Model, consumer: str, kind: str, offset: int, count: int, **more: Any) -> bool:
    exchange = model.settle(consumer, kind, offset, count, **more)
    model.partition.commit()
    assert exchange.answer is not None, exchange.error
    return not exchange.answer[0]


@pytest.mark.parametrize("good_first", [True, False])
def test_an_acknowledgement_with_a_current_and_an_expired_lock_is_accepted(
    good_first: bool,
) -> None:
    """Consumers of release 0.1 send both locks in one request and look only at the message."""
    model = filled()
    taken(model, "a", 2)
    model.pass_time(2 * TIMEOUT_MS)
    assert taken(model, "a", 2)[0] == 2
    marks = [SettleRange("ack", LOG, 0, 1, count, 0, "") for count in (1, 2)]
    marks = [*(marks if good_first else reversed(marks)), SettleRange("ack", LOG, 1, 2, 1, 0, "")]
    exchange = model.settle_all("a", 1, *marks)
    model.partition.commit()
    assert exchange.answer == [[[LOG, 1, 2]], []]


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(1, 6))))
def test_ranges_are_a_set(added: list[tuple[int, int]]) -> None:
    ranges, twin = Ranges(), set()
    for first, size in added:
        ranges.add(first, first + size)
        twin |= set(range(first, first + size))
    assert {n for first, end in ranges for n in range(first, end)} == twin
    assert all(
        end < first for (_, end), (first, _) in zip(list(ranges), list(ranges)[1:], strict=False)
    )
    assert [n in ranges for n in range(40)] == [n in twin for n in range(40)]
    assert ranges.count == len(twin)


@pytest.mark.parametrize(
    "command",
    [
        Create(KEY, "t", PLAIN, ((LOG, 3),)),
        Configure(KEY, ORDERED),
        Drop(KEY),
        RecordDelivery(KEY, (DeliveredRange(LOG, 1, 3, (None, 4)), DeliveredRange(LOG, 5, 6))),
        Settle(
            KEY,
            "s",
            1,
            (OffsetRun(LOG, 1, 2),),
            (DelayedRetry(LOG, 2, 9, 1),),
            (Park(LOG, 5, "why"),),
            (),
        ),
        SettleOnCommit(KEY, ProducerId(5), 3, (DeadLetterEntry(LOG, 1, 2),)),
        Reset(KEY, "u", ((LOG, 3),)),
        Replay(KEY, 9, ((LOG, 5),)),
    ],
)
def test_subscription_commands_survive_encoding(command: Any) -> None:
    assert CODEC.decode(CODEC.encode(command)) == command
    with pytest.raises(CorruptRecord):
        CODEC.decode(CODEC.encode(command)[:-1])


def test_a_message_is_delivered_only_after_its_count_is_committed() -> None:
    model = filled()
    exchange = model.poll("a")
    assert exchange.answer is None
    model.partition.commit()
    assert leases(exchange) == {0: 1, 1: 1, 2: 1, 3: 1}


def test_an_acknowledgement_after_the_lock_expired_changes_nothing() -> None:
    model = filled(count=1)
    assert taken(model, "a") == {0: 1}
    model.pass_time(TIMEOUT_MS + 100)
    frames = len(model.partition.frames)
    assert not accepted(model, "a", "ack", 0, 1)
    assert not accepted(model, "a", "nack", 0, 1)
    assert len(model.partition.frames) == frames
    assert taken(model, "b") == {0: 2}
    assert not accepted(model, "a", "ack", 0, 1)
    assert not accepted(model, "b", "ack", 99, 1), "the offset is beyond the end"
    assert accepted(model, "b", "ack", 0, 2)
    assert not accepted(model, "b", "ack", 0, 2), "it was settled before"


def test_a_repeated_request_gets_the_same_answer() -> None:
    model = filled(count=2)
    taken(model, "a")
    assert accepted(model, "a", "ack", 0, 1, number=1)
    model.fail_over()
    assert accepted(model, "a", "ack", 0, 1, number=1)
    first = model.poll("b", number=50)
    model.partition.commit()
    model.pass_time(TIMEOUT_MS + 100)
    second = model.poll("b", number=51)
    model.partition.commit()
    assert leases(first) == {}
    assert leases(second) == {1: 2}
    assert leases(model.poll("b", number=51)) == {1: 2}, "the first answer was lost"


def test_a_new_coordinator_keeps_locks_and_counts() -> None:
    model = filled(count=2)
    assert taken(model, "a") == {0: 1, 1: 1}
    model.fail_over()
    assert model.report(0, 2) == 2
    assert taken(model, "b") == {}
    assert accepted(model, "a", "ack", 0, 1), "the consumer still holds its lock"
    model.pass_time(TIMEOUT_MS + 100)
    assert taken(model, "b") == {1: 2}


def test_an_uncommitted_delivery_does_not_count() -> None:
    model = filled(count=1)
    lost = model.poll("a")
    model.fail_over()
    assert lost.error is not None
    model.report(0, 1)
    assert taken(model, "a") == {0: 1}


def test_a_nack_keeps_its_delay_after_a_failover() -> None:
    model = filled(count=1)
    taken(model, "a")
    assert accepted(model, "a", "nack", 0, 1, delay_ms=5_000)
    model.pass_time(2_000)
    assert taken(model, "a") == {}
    model.fail_over()
    model.report(0, 1)
    model.pass_time(2_500)
    assert taken(model, "a") == {}
    model.pass_time(1_000)
    assert taken(model, "a") == {0: 2}


@pytest.mark.parametrize("delay_ms", [0, 5_000])
def test_a_coordinator_clock_that_was_ahead_makes_no_delay_longer(delay_ms: int) -> None:
    """The next coordinator's clock is right, and an hour behind the recorded time."""
    model = filled(count=1)
    model.partition.now_ms += 3_600_000
    taken(model, "a")
    assert accepted(model, "a", "nack", 0, 1, delay_ms=delay_ms)
    model.fail_over()
    model.partition.now_ms -= 3_600_000
    model.report(0, 1)
    model.pass_time(delay_ms + 50)
    assert taken(model, "a") == {0: 2}


DAY_MS = 86_400_000


@pytest.mark.parametrize("by_ms", [DAY_MS, 600_000])
@pytest.mark.parametrize("who", ["this leader", "the next one"])
def test_a_log_clock_that_jumps_forward_makes_no_delay_shorter(by_ms: int, who: str) -> None:
    """It jumps by less than the delay and by more."""
    model = filled(count=1)
    taken(model, "a")
    assert accepted(model, "a", "nack", 0, 1, delay_ms=3_600_000)
    if who == "this leader":
        model.partition.set_clock(by_ms)
        model.pass_time(50)
        model.partition.commit()
        model.partition.skipped_ms = 0
        model.fail_over()
    else:
        model.partition.lose()
        model.partition.set_clock(by_ms)
        model.fail_over()
    model.report(0, 1)
    for _ in range(2):
        state = model.coordinator.live[KEY].dispatcher
        ((due_ms, *_),) = state._delayed
        assert 3_500_000 < due_ms - model.now_ms <= 3_600_000
        model.pass_time(50)
        model.partition.commit()
        model.partition.skipped_ms = 0
        model.fail_over()
        model.report(0, 1)


def test_a_slow_log_clock_makes_no_delay_longer() -> None:
    """The log's clock was ahead and stands still until the other clocks have caught up."""
    model = filled(count=1)
    taken(model, "a")
    assert accepted(model, "a", "nack", 0, 1, delay_ms=100_000)
    for _ in range(18):
        model.pass_time(5_000)
        model.partition.now_ms -= 5_000
        model.partition.newest_ms = model.partition.now_ms
    model.partition.commit()
    model.fail_over()
    model.report(0, 1)
    model.pass_time(20_100)
    assert taken(model, "a") == {0: 2}


def test_a_message_is_parked_after_its_last_try_and_a_replay_grants_new_tries() -> None:
    model = filled(count=1)
    for count in (1, 2, 3):
        assert taken(model, "a") == {0: count}
        assert accepted(model, "a", "nack", 0, count)
    assert taken(model, "a") == {}
    (parked,) = model.partition.state_machine.table.subscriptions[KEY].of(LOG).parked.values()
    assert parked.count == 3
    model.fail_over()
    assert model.report(1, 1) == 1, "the position has moved past the parked message"
    exchange = Exchange()
    FailedMessageRequests(store=None, authorizer=None).resolve_parked(
        model.coordinator, exchange, ReplayParked(*KEY, None)
    )
    model.partition.commit()
    assert exchange.answer == [1]
    for count in (4, 5, 6):
        assert taken(model, "a") == {0: count}, "delivery counts never fall"
        assert accepted(model, "a", "nack", 0, count)
    assert taken(model, "a") == {}


def test_a_released_message_uses_up_no_try() -> None:
    model = filled(count=1)
    for count in range(1, 6):
        assert taken(model, "a") == {0: count}
        assert accepted(model, "a", "release", 0, count)
    assert model.partition.state_machine.table.subscriptions[KEY].parked == 0


DEAD = PLAIN._replace(dead_letter="orders.dead", max_deliveries=1)


def dying(count: int = 2) -> Model:
    """Return a model in which every message has used up its tries."""
    model = filled(DEAD, count)
    for offset, n in taken(model, "a").items():
        assert accepted(model, "a", "nack", offset, n)
    return model


def unsettled(model: Model) -> list[int]:
    return sorted(model.partition.state_machine.table.subscriptions[KEY].of(LOG).open)


def test_a_dead_message_is_settled_when_its_dead_letter_transaction_commits() -> None:
    model = dying()
    assert dead_letters(model.poll("a", want=0)) == [(0, 1), (1, 1)]
    assert not accepted(model, "a", "ack", 0, 1), "a dead message cannot be acknowledged"
    exchange = model.settle_on_commit("a", 3, [(0, 1), (1, 1)])
    assert exchange.answer is None, "it is not committed yet"
    model.partition.commit()
    assert exchange.answer == [[[LOG, 0], [LOG, 1]]]
    assert model.settle_on_commit("a", 3, [(0, 1), (1, 1)]).answer == [[[LOG, 0], [LOG, 1]]], (
        "a repeat gets the same answer"
    )
    assert not accepted(model, "a", "park", 0, 1), "its dead letter is in a transaction"
    assert unsettled(model) == [0, 1]
    model.partition.mark(3, committed=True)
    assert isinstance(model.settle_on_commit("a", 3, [(0, 1)]).error, type(None)), (
        "the marker is not committed yet"
    )
    model.partition.commit()
    assert unsettled(model) == []
    known = model.coordinator.known(KEY).dispatcher
    assert [known.ready, known.held, known.delayed, known.dead_letters] == [0, 0, 0, 0]
    assert isinstance(model.settle_on_commit("a", 3, [(0, 1)]).error, ProducerFenced)


def test_the_next_consumer_writes_a_dead_letter_that_was_aborted() -> None:
    model = dying()
    assert dead_letters(model.poll("a", want=0)) == [(0, 1), (1, 1)]
    model.settle_on_commit("a", 3, [(0, 1)])
    model.partition.mark(3, committed=False)
    model.partition.commit()
    model.coordinator.client_gone("a")
    model.pass_time(1_500)
    assert sorted(dead_letters(model.poll("b"))) == [(0, 1), (1, 1)]
    exchange = model.settle_on_commit("a", 4, [(0, 1)])
    model.partition.commit()
    assert exchange.answer == [[]], "another consumer writes it now"
    exchange = model.settle_on_commit("b", 5, [(0, 2), (1, 1)])
    model.partition.commit()
    assert exchange.answer == [[[LOG, 1]]], "only the current delivery count is accepted"
    model.partition.mark(5, committed=True)
    model.partition.commit()
    assert unsettled(model) == [0]


@pytest.mark.parametrize("crash", range(6))
@pytest.mark.parametrize("committed", [True, False])
def test_a_failover_while_dead_letters_are_written_settles_only_with_the_committed_transaction(
    crash: int, *, committed: bool
) -> None:
    """The coordinator fails over before each step. The next transaction follows the first one."""
    model = dying()
    steps: list[Any] = [
        lambda: dead_letters(model.poll("a", want=0)),
        lambda: model.settle_on_commit("a", 3, [(0, 1), (1, 1)]),
        model.partition.commit,
        lambda: model.partition.mark(3, committed=committed),
        model.partition.commit,
    ]
    for place, step in enumerate(steps):
        if place == crash:
            model.fail_over()
        step()
    if crash == len(steps):
        model.fail_over()
    model.pass_time(1_500)
    second = model.poll("b")
    settled = committed and crash != 1 and crash != 2 and crash != 4
    if settled:
        assert unsettled(model) == []
        assert dead_letters(second) == []
        return
    if not any(isinstance(frame, Marker) for frame in model.partition.frames):
        model.partition.mark(3, committed=False)  # the marker is resent until it is committed
        model.partition.commit()
        model.pass_time(1_500)
        second = model.poll("b")
    assert sorted(dead_letters(second)) == [(0, 1), (1, 1)]


def test_ordered_delivery_hands_out_one_message_of_a_key_at_a_time() -> None:
    model = filled(ORDERED, 5, [1, 1, 2, None, 1])
    assert taken(model, "a", 2) == {0: 1, 2: 1}
    assert taken(model, "b") == {3: 1}
    assert accepted(model, "a", "nack", 0, 1, delay_ms=500)
    assert taken(model, "b") == {}, "the key waits for its first message"
    model.pass_time(600)
    assert taken(model, "b") == {0: 2}
    assert accepted(model, "b", "ack", 0, 2)
    assert taken(model, "a") == {1: 1}
    assert accepted(model, "a", "park", 1, 1)
    assert taken(model, "b") == {4: 1}


def test_with_ordering_a_closed_connection_keeps_its_locks() -> None:
    model = filled(ORDERED, 2, [1, 1])
    assert taken(model, "a") == {0: 1}
    model.coordinator.client_gone("a")
    model.pass_time(500)
    assert taken(model, "b") == {}
    model.pass_time(600)
    assert taken(model, "b") == {0: 2}


def test_without_ordering_a_closed_connection_releases_its_locks() -> None:
    model = filled(count=1)
    assert taken(model, "a") == {0: 1}
    model.coordinator.client_gone("a")
    model.pass_time(400)
    assert taken(model, "b") == {0: 2}


def test_pinned_keys_stay_with_their_consumers() -> None:
    model = filled(PINNED, 40, [key % 8 for key in range(40)])
    assert model.poll("a", want=0).answer is not None
    assert model.poll("b", want=0).answer is not None
    first, second = taken(model, "a", 40), taken(model, "b", 40)
    assert len(first) + len(second) == 40
    assert first
    assert second
    assert not {offset % 8 for offset in first} & {offset % 8 for offset in second}


def test_conflicting_rules_and_requests_to_a_deleted_subscription_are_refused() -> None:
    model = filled()
    exchange = Exchange()
    model.coordinator.create(exchange, Create(KEY, "other", ORDERED, ()), given=True)
    assert isinstance(exchange.error, ConfigError)
    assert "ordered" in str(exchange.error)
    model.coordinator.drop(Exchange(), DeleteSubscription(*KEY))
    model.partition.commit()
    with pytest.raises(SubscriptionNotFound):
        model.poll("a")
    model.coordinator.create(Exchange(), Create(KEY, "other", ORDERED, ()), given=True)
    with pytest.raises(SubscriptionNotFound):
        model.poll("a")  # its token is that of the deleted subscription


def test_a_poll_that_could_not_be_appended_loses_no_message() -> None:
    model = filled(count=2)
    assert taken(model, "a", 1) == {0: 1}
    model.partition.leads = False
    with pytest.raises(Exception, match="gone"):
        model.poll("a")
    model.partition.leads = True
    model.report(0, 2)
    assert taken(model, "a") == {1: 1}


def test_a_reset_starts_over_and_earlier_deliveries_settle_nothing() -> None:
    model = filled(count=3)
    assert taken(model, "a", 2) == {0: 1, 1: 1}
    assert accepted(model, "a", "ack", 0, 1)
    reset, leave = model.coordinator.reset, model.coordinator.known(KEY).leave
    begin = ResetSubscription(*KEY, "new", (StartOffset(LOG, 0),))
    reset(exchange := Exchange(), begin)
    assert isinstance(exchange.error, SubscriptionInUse)
    leave(Exchange(), LeaveSubscription(*KEY, "token", "a"))
    reset(exchange := Exchange(), begin)
    model.partition.commit()
    assert exchange.answer == []
    reset(exchange := Exchange(), ResetSubscription(*KEY, "new", (StartOffset(LOG, 2),)))
    assert exchange.answer == [], "a repeat changes nothing"
    with pytest.raises(SubscriptionNotFound, match="was reset"):
        model.settle("a", "ack", 1, 1)  # the message was delivered before the reset
    state = model.partition.state_machine.table.subscriptions[KEY]
    assert (state.token, state.of(LOG).position, unsettled(model)) == ("new", 0, [])


def reset_to_start(model: Model, token: str = "new") -> Exchange:
    exchange = Exchange()
    model.coordinator.reset(exchange, ResetSubscription(*KEY, token, (StartOffset(LOG, 0),)))
    model.partition.commit()
    return exchange


def test_a_new_coordinator_resets_nothing_before_running_consumers_have_found_it() -> None:
    model = filled()
    assert taken(model, "a", 0) == {}
    model.fail_over()
    model.pass_time(REJOIN_MS - 50)
    with pytest.raises(NotReady, match="new coordinator"):
        reset_to_start(model)
    model.poll("a")
    model.pass_time(50)
    assert isinstance(reset_to_start(model).error, SubscriptionInUse)


def test_a_new_coordinator_resets_a_subscription_whose_consumers_stay_away() -> None:
    model = filled()
    model.fail_over()
    model.pass_time(REJOIN_MS)
    assert reset_to_start(model).answer == []


def test_a_reset_does_not_wait_for_consumers_that_cannot_exist() -> None:
    model = filled()
    assert reset_to_start(model).answer == [], "this coordinator has created the subscription"
    assert reset_to_start(model, "newer").answer == []
    model.fail_over(consumers_are_dead=True)
    assert reset_to_start(model, "newest").answer == []


STEPS = st.one_of(
    st.tuples(st.just("report"), st.integers(1, 4)),
    st.tuples(st.just("poll"), st.sampled_from("abc"), st.integers(1, 5)),
    st.tuples(st.just("ack"), st.integers(0, 20)),
    st.tuples(st.just("nack"), st.integers(0, 20), st.sampled_from([0, 0, 300])),
    st.tuples(st.just("late"), st.integers(0, 20)),
    st.tuples(st.just("commit")),
    st.tuples(st.just("commit")),
    st.tuples(st.just("time"), st.sampled_from([50, 400, 1_100])),
    st.tuples(st.just("gone"), st.sampled_from("abc")),
    st.tuples(st.just("fail over")),
)


class Watched:
    """Plays steps and checks the promises after each one."""

    def __init__(self, rules: Rules) -> None:
        self.model = Model(rules)
        self.rules = rules
        self.reported = 0
        self.written = 0
        """The end of the log, even where a reader has started again at an earlier offset."""
        self.open: list[tuple[str, Exchange]] = []
        self.held: dict[int, tuple[str, int, int]] = {}
        """By offset: the consumer, the delivery count, and the end of the lock for the consumer."""
        self.old: list[tuple[str, int, int]] = []
        self.acks: list[tuple[int, Exchange]] = []
        self.acked: set[int] = set()
        self.counts: dict[int, int] = {}

    def key(self, offset: int) -> int:
        return offset * 7 % 3

    def play(self, step: tuple[Any, ...]) -> None:
        with contextlib.suppress(NotReady):  # a client would retry
            self.do(step)
        self.look()

    def do(self, step: tuple[Any, ...]) -> None:
        model = self.model
        match step:
            case "report", count:
                self.report(count)
            case "poll", consumer, want:
                self.open.append((consumer, model.poll(consumer, want)))
            case "ack" | "nack" as kind, number, *delay if self.held:
                offset = sorted(self.held)[number % len(self.held)]
                consumer, count, _ = self.held.pop(offset)
                self.old.append((consumer, offset, count))
                delay_ms = delay[0] if delay else 0
                exchange = model.settle(consumer, kind, offset, count, delay_ms=delay_ms)
                if kind == "ack":
                    self.acks.append((offset, exchange))
            case "late", number if self.old:
                consumer, offset, count = self.old[number % len(self.old)]
                self.acks.append((offset, model.settle(consumer, "ack", offset, count)))
            case ("commit",):
                model.partition.commit()
            case "time", ms:
                model.pass_time(ms)
            case "gone", consumer:
                model.coordinator.client_gone(consumer)
                mine = [o for o, delivery in self.held.items() if delivery[0] == consumer]
                if not self.rules.ordered:
                    for offset in mine:
                        self.old.append((consumer, offset, self.held.pop(offset)[1]))
            case ("fail over",):
                model.fail_over()
                # Readers continue at the offset that the new coordinator returns.
                self.reported = model.report(0, 0)

    def report(self, count: int) -> None:
        end = self.reported + count
        keys = [self.key(o) for o in range(self.reported, end)] if self.rules.keyed else None
        self.reported = self.model.report(self.reported, end, keys)
        self.written = max(self.written, self.reported)

    def look(self) -> None:
        """Checks the answers that have arrived."""
        for ack in [ack for ack in self.acks if ack[1].answer is not None or ack[1].error]:
            self.acks.remove(ack)
            offset, exchange = ack
            if exchange.answer is not None and not exchange.answer[0]:
                self.acked.add(offset)
        for request in [o for o in self.open if o[1].answer is not None or o[1].error]:
            self.open.remove(request)
            consumer, polled = request
            if polled.error is None:
                for offset, count in leases(polled).items():
                    self.given(consumer, offset, count)

    def given(self, consumer: str, offset: int, count: int) -> None:
        assert offset not in self.acked, "an acknowledged message was delivered again"
        assert count > self.counts.get(offset, 0), "a delivery count did not rise"
        self.counts[offset] = count
        now_ms = self.model.now_ms
        self.held = {
            o: delivery for o, delivery in self.held.items() if delivery[2] > now_ms and o != offset
        }
        if self.rules.ordered:
            same = [o for o in self.held if self.key(o) == self.key(offset)]
            assert not same, f"{same} and {offset} of one key are delivered at the same time"
            parked = self.model.partition.state_machine.table.subscriptions[KEY].of(LOG).parked
            before = {o for o in range(offset) if self.key(o) == self.key(offset)}
            assert before <= self.acked | set(parked) | self.unsure, "out of order"
        self.held[offset] = (consumer, count, now_ms + TIMEOUT_MS)

    @property
    def unsure(self) -> set[int]:
        """The offsets that the table has settled, even if the acknowledgement was not answered."""
        progress = self.model.partition.state_machine.table.subscriptions[KEY].of(LOG)
        return {o for o in range(self.reported + 1) if progress.is_settled(o)}

    def finish(self) -> None:
        """Ends all faults and acknowledges every message that is left."""
        model = self.model
        model.partition.commit()
        self.look()
        self.report(max(3, self.written - self.reported))
        for _ in range(200):
            model.partition.commit()
            self.look()
            for offset, (consumer, count, _) in list(self.held.items()):
                del self.held[offset]
                self.acks.append((offset, model.settle(consumer, "ack", offset, count)))
            self.open.append(("z", model.poll("z", 50)))
            model.partition.commit()
            self.look()
            model.pass_time(200)
            progress = model.partition.state_machine.table.subscriptions[KEY].of(LOG)
            if progress.position == self.reported and not progress.open:
                break
        progress = model.partition.state_machine.table.subscriptions[KEY].of(LOG)
        assert progress.position == self.reported, "a message was lost"
        assert not progress.open
        assert set(range(self.reported)) == set(self.counts), (
            "a message was settled but never delivered"
        )
        self._snapshot_holds_all(model.partition)

    def _snapshot_holds_all(self, partition: FakePartition) -> None:
        state_machine = SubscriptionStateMachine()
        loader = state_machine.loader()
        for chunk in partition.state_machine.slices():
            loader.add(chunk)
        loader.finish()
        assert list(state_machine.slices()) == list(partition.state_machine.slices())


@pytest.mark.parametrize("rules", [PLAIN, ORDERED, PINNED], ids=["plain", "ordered", "pinned"])
@settings(max_examples=60, deadline=None)
@given(steps=st.lists(STEPS, max_size=60))
@example([("report", 4), ("poll", "a", 4), ("commit",), ("fail over",)])
@example(
    [
        *(("report", 1), ("poll", "a", 1), ("gone", "a"), ("commit",), ("ack", 0)),
        *(("time", 400), ("report", 1), ("poll", "a", 1), ("ack", 0)),
    ]
)
def test_no_message_is_lost_and_no_acknowledged_one_is_delivered_again(
    rules: Rules, steps: list[tuple[Any, ...]]
) -> None:
    watched = Watched(rules._replace(max_deliveries=0))
    for step in steps:
        watched.play(step)
    watched.finish()


@pytest.mark.parametrize("rules", [PLAIN, ORDERED], ids=["plain", "ordered"])
def test_a_delivered_message_that_left_the_log_can_still_be_settled(
    rules: Rules,
) -> None:
    """Retention or compaction deletes it, and a new coordinator reads the log again."""
    keys: list[int | None] = [1, 2, 3, 4, 5, 6]
    model = filled(rules, len(keys), keys)
    assert taken(model, "a", want=4) == {0: 1, 1: 1, 2: 1, 3: 1}
    assert accepted(model, "a", "ack", 1, 1)
    model.fail_over()
    assert model.report(0, 6, keys[5:] if rules.keyed else None, gone=5) == 6
    model.partition.commit()
    assert taken(model, "b") == {5: 1}
    assert accepted(model, "a", "ack", 0, 1)
    model.pass_time(TIMEOUT_MS + 100)
    assert taken(model, "b") == {2: 2, 3: 2, 5: 2}
    for offset in (2, 3, 5):
        assert accepted(model, "b", "ack", offset, 2)
    state = model.partition.state_machine.table.subscriptions[KEY]
    assert (state.unsettled, state.of(LOG).position) == (0, 6)


@pytest.mark.timeout(60)
def test_a_long_gap_in_the_log_costs_nothing() -> None:
    """Retention deleted many messages before the subscription read them."""
    model = filled(count=2)
    assert taken(model, "a") == {0: 1, 1: 1}
    end = 10**12
    assert model.report(2, end, gone=end - 2) == end
    model.partition.commit()
    assert accepted(model, "a", "ack", 0, 1)
    assert accepted(model, "a", "ack", 1, 1)
    progress = model.partition.state_machine.table.subscriptions[KEY].of(LOG)
    assert (progress.position, progress.open) == (end, {})


@pytest.mark.parametrize("rules", [PLAIN, ORDERED], ids=["plain", "ordered"])
def test_a_refused_append_ends_no_lock_early(rules: Rules) -> None:
    """A leadership transfer fails, and the same coordinator continues."""
    keys: list[int | None] = [1, 2]
    model = Model(rules)
    model.pass_time(5 * TIMEOUT_MS)
    model.report(0, 2, keys if rules.keyed else None)
    assert taken(model, "a", want=1) == {0: 1}
    model.partition.leads = False
    with pytest.raises(NotLeader):
        model.poll("b")
    model.partition.leads = True
    model.report(0, 2, keys if rules.keyed else None)
    model.pass_time(TIMEOUT_MS // 2)
    assert taken(model, "b") == {1: 1}, "consumer a still holds the other message"
    assert accepted(model, "a", "ack", 0, 1)


@pytest.mark.parametrize("rules", [PLAIN, ORDERED], ids=["plain", "ordered"])
def test_messages_at_the_unsettled_limit_return_after_their_locks_expire(
    rules: Rules, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 2)
    model = filled(rules, count=4, keys=[1, 2, 3, 4])
    assert taken(model, "a") == {0: 1, 1: 1}
    assert taken(model, "b") == {}
    model.pass_time(TIMEOUT_MS + 100)
    assert taken(model, "b") == {0: 2, 1: 2}
    assert accepted(model, "b", "ack", 0, 2)
    assert taken(model, "a") == {2: 1}


def test_a_waiting_consumer_is_answered_when_the_coordinator_or_the_rules_change() -> None:
    """It must report again what it has read ahead, and its locks may have become shorter."""
    model = filled(count=1)
    first = model.poll("a")
    model.partition.commit()
    assert first.answer is not None
    model.fail_over()
    second = model.poll("a", delivery_epoch=first.answer[3])
    assert second.answer is not None
    third = model.poll("a", delivery_epoch=second.answer[3])
    assert third.answer is None
    model.coordinator.configure(Exchange(), KEY, ORDERED)
    model.partition.commit()
    assert third.answer is not None
    assert third.answer[4] == list(ORDERED)
    assert len({request.answer[3] for request in (first, second, third) if request.answer}) == 3


def test_settled_messages_leave_no_deadlines_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aegis_cluster.broker.subscriptions.locks.DEADLINES_KEPT", 10)
    model = filled(PLAIN._replace(ack_timeout_ms=60_000), count=50)
    slow = taken(model, "slow", want=1)
    for offset in range(1, 50):
        assert taken(model, "a", want=1) == {offset: 1}
        assert accepted(model, "a", "ack", offset, 1)
    assert len(model.coordinator.live[KEY].dispatcher.locks._deadlines) <= 10
    model.pass_time(60_000 + 100)
    assert {offset: count + 1 for offset, count in slow.items()} == taken(model, "b")


def test_an_update_to_the_same_rules_changes_nothing() -> None:
    """The coordinator still knows the holders and releases a lost consumer's locks at once."""
    model = filled(count=1)
    assert taken(model, "a") == {0: 1}
    model.coordinator.configure(exchange := Exchange(), KEY, PLAIN)
    assert exchange.answer == [TOKEN, list(PLAIN.stored)]
    model.coordinator.client_gone("a")
    model.pass_time(400)
    assert taken(model, "b") == {0: 2}
