"""No short sequence of sends, failures and repeats on a connection reorders or doubles a batch."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from contextlib import suppress
from itertools import count, product

import pytest

from aegis_cluster.client.connection.link import Link
from aegis_cluster.errors import Unavailable
from aegis_cluster.kafka.records.plain_batches import PlainBatches
from aegis_cluster.kafka.transactions.first_batches import FirstBatches
from tests.kafka.requests import batch, create, produce, produced
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

LENGTH = 4
NEXT = "send the next batch"
OLDEST = "repeat the oldest failed batch"
NEWEST = "repeat the newest failed batch"


def sequences(actions):
    """Yield lists of an action and whether its batch is lost on the way to the shard."""
    for chosen in product(actions, repeat=LENGTH - 1):
        for losses in product((False, True), repeat=LENGTH - 1):
            steps = [*zip((NEXT, *chosen), (*losses, False), strict=True)]
            if all(action == NEXT or any(losses[:at]) for at, (action, _) in enumerate(steps)):
                yield steps


class Producer:
    """Sends new batches without waiting, and reads all responses before a repeat.

    to_lose: the batches whose next attempt fails.
    """

    def __init__(self, wire, number, to_lose, *, is_idempotent):
        self.sent = 0
        self.acknowledged = set()
        self._wire = wire
        self._number = number
        self._to_lose = to_lose
        self._is_idempotent = is_idempotent
        self._unanswered = []

    def step(self, action, is_lost):
        if action == NEXT:
            self._send(self.sent, is_lost)
            self.sent += 1
        elif failed := self.failed():
            self._send(failed[0 if action == OLDEST else -1], is_lost)

    def failed(self):
        while self._unanswered:
            sequence, request = self._unanswered.pop(0)
            if not produced(self._wire.receive(request)).error_code:
                self.acknowledged.add(sequence)
        self._to_lose.clear()
        return sorted(set(range(self.sent)) - self.acknowledged)

    def _send(self, sequence, is_lost):
        numbering = {"producer_id": self._number, "producer_epoch": 0, "base_sequence": sequence}
        value = b"<%d %d>" % (self._number, sequence)
        request = produce("t", batch(value, **(numbering if self._is_idempotent else {})))
        if is_lost:
            self._to_lose.add(value)
        self._wire.send(request)
        self._unanswered.append((sequence, request))


@pytest.fixture
def play_all(broker, wire, monkeypatch):
    """Return a function that plays each sequence on a new connection, and checks the log."""
    wire.ask(create("t", 1))
    assert produced(wire.ask(produce("t", batch(b"<0 0>")))).error_code == 0
    begin = Link.begin
    numbers = count(1)
    to_lose = set()

    def lose_batches(delay_s):
        def lossy_begin(link, api, fields, parts=(), *, deadline, done):
            if not any(value in bytes(part) for value in to_lose for part in parts):
                return begin(link, api, fields, parts, deadline=deadline, done=done)
            error = Unavailable("The batch was not sent.")
            if not delay_s:
                raise error
            return asyncio.get_running_loop().call_later(delay_s, done, error)

        monkeypatch.setattr(Link, "begin", lossy_begin)

    def play(delay_s, *, is_idempotent):
        lose_batches(delay_s)
        played = {}
        # Idempotent producers repeat in order. Only the others may lose their connection.
        actions = (NEXT, OLDEST) if is_idempotent else (NEXT, OLDEST, NEWEST)
        for steps, number in zip(sequences(actions), numbers, strict=False):
            with broker.wire() as connection, suppress(ConnectionError):
                producer = Producer(connection, number, to_lose, is_idempotent=is_idempotent)
                played[number] = steps, producer
                for step in steps:
                    producer.step(*step)
                for _ in producer.failed():
                    producer.step(OLDEST, False)
                producer.failed()
        stored = defaultdict(list)
        for message in broker.engine.history("t", 10_000):
            number, sequence = map(int, message.payload[1:-1].split())
            stored[number].append(sequence)
        for number, (steps, producer) in played.items():
            assert stored[number] == [*range(len(stored[number]))], steps
            assert producer.acknowledged <= set(stored[number]), steps
            if is_idempotent or not any(is_lost for _, is_lost in steps):
                assert len(producer.acknowledged) == producer.sent, steps

    return play


@pytest.mark.parametrize("is_idempotent", [False, True])
@pytest.mark.parametrize("delay_s", [0, 0.02], ids=["fails at once", "fails behind later sends"])
def test_the_log_has_a_prefix_of_the_batches(play_all, delay_s, is_idempotent):
    play_all(delay_s, is_idempotent=is_idempotent)


def only_the_last_failure_is_remembered(patch):
    failed = PlainBatches.failed

    def forgetting(self, partition, batch):
        self._failures.clear()
        failed(self, partition, batch)

    patch.setattr(PlainBatches, "failed", forgetting)


@pytest.mark.parametrize(
    ("mistake", "is_idempotent"),
    [
        (only_the_last_failure_is_remembered, False),
        (replacing(FirstBatches, "sending", lambda *_: None), True),
    ],
)
def test_a_planted_mistake_is_found(play_all, mistake, is_idempotent):
    assert_found(mistake, fails(lambda: play_all(0.02, is_idempotent=is_idempotent)))
