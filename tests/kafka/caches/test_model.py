"""Whatever gateways remember, each answer equals one that is computed anew from a plain model."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.maintenance import leadership
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.records.reading import ConsumerReads
from aegis_cluster.kafka.records.write_rules import TopicRules
from aegis_cluster.kafka.security.access import Access
from aegis_cluster.testing import simulated
from tests.kafka.caches.clients import Group, Transactions, User
from tests.kafka.caches.model import USERS, Model
from tests.kafka.caches.readers import InSession, Librdkafka, Reader
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]

MORE = [pytest.param(seed, 1 + seed % 2 * 2, marks=pytest.mark.release) for seed in range(3, 20)]


@pytest.fixture(autouse=True)
def _leaders_change_only_between_requests(monkeypatch):
    monkeypatch.setattr(leadership, "STEADY_MS", 10**9)


def steps_of(model):
    """Each step with its weight."""
    users, producer = [User(model, name) for name in USERS], Transactions(model)
    steps = {
        model.make_again: 2,
        model.grow: 1,
        model.configure: 2,
        model.trim: 1,
        model.change_leader: 2,
        model.change_rights: 2,
        model.change_mode: 1,
        producer.write: 8,
        producer.end: 3,
        Group(model, users).settle: 2,
    }
    for user in users:
        steps |= {user.write: 10, user.look_up: 2, user.describe: 1, user.commit: 2}
        readers = [kind(model, user.name) for kind in (Reader, Librdkafka, InSession)]
        steps |= {reader.read: 6 for reader in readers} | {readers[-1].lend: 1}
    return steps


def play(seed, nodes, count=300):
    with simulated(seed, nodes=nodes) as world:
        model = Model(world)
        steps = steps_of(model)
        for _ in range(3):  # a seed may need more steps to meet enough refusals
            for step in model.chance.choices(list(steps), list(steps.values()), k=count):
                step()
            if model.seen[ErrorCode.TOPIC_AUTHORIZATION_FAILED] > 10:
                break
        assert not any(gateway.failures for node in world.nodes for gateway in node.gateways)
    return model.seen


@pytest.mark.sampled
@pytest.mark.parametrize(("seed", "nodes"), [(0, 1), (2, 3), *MORE])
def test_each_answer_equals_that_of_the_model(seed, nodes):
    seen = play(seed, nodes)
    assert min(seen["records"], seen[ErrorCode.TOPIC_AUTHORIZATION_FAILED]) > 10


@pytest.mark.mistakes
@pytest.mark.sampled_mistakes
@pytest.mark.parametrize(
    "mistake",
    [
        replacing(ConsumerReads, "isolate", lambda *_: None),
        replacing(
            ConsumerReads, "_note_change", lambda self, cursor: self.changed.setdefault(cursor)
        ),
        replacing(Access, "view", None),
        replacing(
            TopicRules, "_drop_changed", lambda self: setattr(self, "_index", self._metadata.index)
        ),
    ],
)
def test_something_that_is_remembered_for_too_long_is_found(mistake):
    assert_found(mistake, fails(lambda seed: play(seed, 1)), seeds=range(5))
