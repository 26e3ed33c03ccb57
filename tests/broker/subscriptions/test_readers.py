"""Reading ahead costs no requests while nothing changes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from aegis_cluster.broker.subscriptions import live
from aegis_cluster.errors import NotLeader
from aegis_cluster.wire.messages import subscriptions as messages
from tests.broker.subscriptions.model import KEY, LOG, TOKEN, Exchange
from tests.broker.subscriptions.test_coordinator import filled


@pytest.fixture
def full(monkeypatch):
    """A subscription without room, and a consumer that has taken nothing."""
    monkeypatch.setattr("aegis_cluster.broker.subscriptions.dispatcher.SUBSCRIPTION_READY_MAX", 2)
    model = filled(count=2)
    model.poll("a", want=0)
    return model


def report(model):
    exchange = Exchange(request=SimpleNamespace(ms_left=3_000))
    request = messages.ReportMessages(*KEY, TOKEN, "a", LOG, 2, 4, [(2, 4)], None)
    model.coordinator.known(KEY, TOKEN).report(exchange, request, None)
    assert exchange.answer is None
    return exchange


def test_a_report_waits_until_there_is_space(full):
    exchange = report(full)
    full.poll("a", want=1)
    assert exchange.answer[0] == 4


def test_a_report_without_space_is_answered_in_time(full):
    exchange = report(full)
    full.pass_time(live.CAPACITY_WAIT_MS)
    assert exchange.answer[:3] == [2, True, False]


def test_a_report_that_waits_is_referred_to_the_next_coordinator(full):
    exchange = report(full)
    full.coordinator.close()
    assert isinstance(exchange.error, NotLeader)


@pytest.mark.parametrize("is_right", [True, False])
def test_a_poll_with_the_digest_does_not_get_its_partitions_again(is_right):
    model = filled(count=0)
    reading, *_, digest = model.poll("a", want=0).answer[:7]
    assert reading == [0]
    exchange = Exchange(SimpleNamespace(key="a"), SimpleNamespace(ms_left=200))
    poll = messages.PollSubscription(*KEY, TOKEN, "a", "client", 9, 0, (), "")
    poll.digest = digest if is_right else digest + 1
    model.coordinator.known(KEY, TOKEN).poll(exchange, poll)
    assert (exchange.answer[0], exchange.answer[6]) == ([] if is_right else [0], digest)
