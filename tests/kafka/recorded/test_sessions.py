"""A simulated gateway gives the answers that Apache Kafka has given in the same sessions."""

from __future__ import annotations

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from aegis_cluster.kafka.messages.cluster import ApiVersion, ApiVersionsResponse
from aegis_cluster.kafka.records import offsets
from aegis_cluster.network.gateway_arguments import GatewayArguments
from aegis_cluster.testing.simulator import gateways
from aegis_cluster.testing.simulator.scheduler import START_MS
from chaos.kafka import pair
from tests.kafka.recorded.answers import PLAYED, STALE, play, recorded

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]


class RecordedKafka:
    def __init__(self, session):
        self.answers = recorded(session)

    def ask(self, *_):
        return ApiVersionsResponse(0, [ApiVersion(*row) for row in recorded("versions")])


class Replay(pair.Pair):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.brokers = (self.ours,)

    def read(self, step, call, until=lambda _: True):
        recorded_step, kafkas = self.kafka.answers[len(self.steps)]
        assert step == recorded_step, STALE
        self.steps.append(step)
        return self._agreed(
            pair.repeated(partial(self.ours.answer, call), until, pair.WAIT_MAX_S), kafkas
        )

    change = read


@pytest.fixture(autouse=True)
def partitions_of_the_recorded_kafka(monkeypatch):
    monkeypatch.setattr(gateways, "GatewayArguments", partial(GatewayArguments, partitions=4))


@pytest.fixture
def replay(broker, monkeypatch):
    sleep = partial(broker.call, asyncio.sleep)
    monkeypatch.setattr(
        pair, "time", SimpleNamespace(monotonic=lambda: broker.world.now, sleep=sleep)
    )
    ours = pair.Broker(broker.bootstrap_servers, broker.wire)
    return lambda session: play(Replay, ours, RecordedKafka(session), session, START_MS)


@pytest.mark.parametrize("session", PLAYED)
def test_each_answer_is_that_of_kafka(replay, session):
    played = replay(session)
    assert len(played.steps) == len(played.kafka.answers)


def test_another_answer_is_found(replay, monkeypatch):
    monkeypatch.setattr(offsets, "EARLIEST", -4)
    with pytest.raises(pair.Mismatch, match="/offset is -1 here"):
        replay("records 0")
