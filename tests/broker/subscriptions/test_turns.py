"""The order of delivery in a queue with tasks or limits, and what a backlog costs there."""

import random
import sys
from collections import Counter, deque
from types import SimpleNamespace

import pytest

from aegis_cluster.broker.subscriptions import turns
from aegis_cluster.broker.subscriptions.allowance import MARGIN_MS, KeyLimitUsage
from aegis_cluster.broker.subscriptions.commands import (
    Key,
    OffsetRun,
    RecordDelivery,
    Rules,
    Settle,
)
from aegis_cluster.broker.subscriptions.consumers import Consumers
from aegis_cluster.broker.subscriptions.packed_queue import PackedQueue
from aegis_cluster.broker.subscriptions.subscription import Subscription
from aegis_cluster.broker.subscriptions.task_dispatcher import TaskDispatcher
from aegis_cluster.wire.task_header import NO_KEY, OPTIONS_SHIFT, TaskHeader, key_in, priority_in
from chaos.age.memory import held_bytes

KEY = Key("topic", "workers")


def label(key, priority=1):
    return (NO_KEY if key is None else key) | TaskHeader(priority).options << OPTIONS_SHIFT


class Queue:
    """A dispatcher with the commands that its coordinator would write."""

    def __init__(self, strategy="round_robin", *, ordered=False, **limits):
        self.state = Subscription(KEY, "token", Rules(10**6, 0, "", strategy, ordered, **limits))
        times = {"clock": lambda: 0, "age_of": abs, "log_ms": 0, "locked_until_ms": 0}
        self.dispatcher = TaskDispatcher(self.state, None, **times)

    def add(self, labels):
        first = self.dispatcher.scan.next_offset(1)
        end = first + len(labels)
        self.dispatcher.scan.reported(1, first, end, [(first, end)], labels)

    def take(self, count, consumer="a"):
        runs = self.dispatcher.take(consumer, count)
        self.state.apply(RecordDelivery(KEY, tuple(runs)), 0)
        self.dispatcher.hold(consumer, runs, count, 0)
        return [offset for run in runs for offset in range(run.first, run.end)]

    def ack(self, offset):
        self.dispatcher.settled(1, offset)
        self.state.apply(Settle(KEY, done=(OffsetRun(1, offset, offset + 1),)), 0)

    def nack(self, offset):
        later = self.dispatcher.failed(1, offset, counted=True, delay_ms=0, now_ms=0, log_ms=1)
        self.state.apply(Settle(KEY, later=(later,)), 0)


@pytest.mark.parametrize("seed", range(5))
def test_a_line_gives_back_what_was_added(seed):
    rng = random.Random(seed)
    message, words = (1, 0, None), 0
    line, model = PackedQueue(*message), deque()
    for _ in range(60):
        step = rng.choice((1, 1, 2, 0x7FFF, 0x8000, -5, 2**40))
        for _ in range(rng.choice((1, 3, 40_000 if step == 1 and rng.random() < 0.1 else 2))):
            words += line.add(*message)
            model.append(message)
            message = (message[0], abs(message[1] + step), message[2])
        message = (rng.choice((1, 1, 2)), message[1], rng.choice((None, None, label(7, 0))))
        for _ in range(rng.choice((0, len(model) // 2, len(model)))):
            taken, freed = line.take()
            words -= freed
            assert taken == model.popleft()
        assert bool(line) == bool(model) == bool(words)


@pytest.mark.parametrize("seed", range(12))
def test_each_delivery_is_one_that_a_plain_model_allows(seed):
    rng = random.Random(seed)
    is_ordered, limit, per_key = seed % 3 == 0, rng.choice((0, 4)), rng.choice((0, 1, 2))
    queue = Queue(
        rng.choice(("round_robin", "pinned")),
        ordered=is_ordered,
        limit=limit,
        limit_per_key=per_key,
    )
    labels, waiting, held = [], [], []

    def rank(offset):
        is_in_line = is_ordered and key_in(labels[offset]) is not None
        return 1 if is_in_line else priority_in(labels[offset])

    def may_start(offset):
        key = key_in(labels[offset])
        its = sum(key is not None and key_in(labels[other]) == key for other in held)
        return len(held) < (limit or 10**6) and its < (1 if is_ordered else per_key or 10**6)

    for _ in range(600):
        if (chance := rng.random()) < 0.25:
            waiting.append(len(labels))
            labels.append(label(rng.choice((1, 1, 2, 3, None)), rng.randrange(3)))
            queue.add(labels[-1:])
        elif chance < 0.7:
            possible = [offset for offset in sorted(waiting) if may_start(offset)]
            taken = queue.take(1)
            assert bool(taken) == bool(possible)
            for offset in taken:
                assert rank(offset) == min(map(rank, possible))
                lane = rank(offset), key_in(labels[offset])
                assert offset == next(
                    at for at in possible if (rank(at), key_in(labels[at])) == lane
                )
                waiting.remove(offset)
                held.append(offset)
        elif held and chance < 0.8:
            waiting.append(held.pop(rng.randrange(len(held))))
            queue.nack(waiting[-1])
        elif held:
            queue.ack(held.pop(rng.randrange(len(held))))
        assert queue.dispatcher.ready == len(waiting)


def test_keys_take_turns_however_many_tasks_each_has():
    queue = Queue(limit_per_key=100)
    keys = [0] * 50_000 + [1] * 20 + [2] * 3
    queue.add(list(map(label, keys)))
    assert Counter(keys[offset] for offset in queue.take(9)) == {0: 3, 1: 3, 2: 3}
    assert [keys[queue.take(1)[0]] for _ in range(4)] == [0, 1, 0, 1]


def test_a_backlog_is_known_up_to_a_number_of_keys(monkeypatch):
    monkeypatch.setattr(turns, "SUBSCRIPTION_LANES_MAX", 3)
    queue = Queue(limit_per_key=1)
    queue.add([label(key) for key in (0, 0, 1, 1, 2)])
    assert queue.dispatcher.problems(is_starved=True) == ["backlog"]
    assert len(queue.take(3)) == 3
    assert not queue.dispatcher.is_full


def test_a_start_counts_from_its_delivery_until_a_period_after_its_announcement():
    allowance = KeyLimitUsage(0, "2/s")
    for _ in range(2):
        allowance.take(5)
        allowance.release(5)
    assert (allowance.expire(10_000), allowance.capacity(5), allowance.capacity(6)) == ([], 0, 2)
    allowance.started(5, 10_000)
    allowance.never_started(5)
    assert (allowance.expire(10_999 + MARGIN_MS), allowance.capacity(5)) == ([], 1)
    assert (allowance.expire(11_000 + MARGIN_MS), allowance.capacity(5)) == ([5], 2)


def lines_run(work):
    """Count lines of Python, which unlike time do not depend on the machine."""
    count, before = 0, sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return count


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("size", "layout"), [(1_000, "mixed"), (1_000, "sorted"), (10_000, "mixed"), (10_000, "sorted")]
)
def test_ten_times_the_backlog_costs_two_bytes_a_task_and_no_more_work(size, layout):
    """size: the number of keys."""

    def measure(count):
        queue, rng = Queue(limit_per_key=2), random.Random(1)
        chosen = [rng.randrange(size) for _ in range(count)]
        queue.add(list(map(label, sorted(chosen) if layout == "sorted" else chosen)))
        assert not queue.dispatcher.is_full
        held = held_bytes(queue.dispatcher)
        return held, lines_run(lambda: [queue.ack(at) for _ in range(50) for at in queue.take(20)])

    (small, few), (large, many) = measure(10 * size), measure(100 * size)
    assert large - small <= (90 * size * 3 if layout == "mixed" else size)
    assert many < 1.05 * few


def test_a_worker_that_has_died_is_known_while_its_tasks_are_released():
    consumers = Consumers()
    for name in "ab":
        consumers.join(SimpleNamespace(consumer=name, client=f"host:{name}"), 0)
    known = [consumers.client_of(name) for name, _ in consumers.expire(10**9)]
    assert (known, consumers.client_of("c"), len(consumers)) == (["host:a", "host:b"], "", 0)
