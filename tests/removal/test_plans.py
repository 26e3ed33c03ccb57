"""A removal respects running consumers, also those that have stored nothing."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aegis_cluster.removal import schedules
from aegis_cluster.removal.consumers import ConsumerIndex, KnownConsumer
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.wire.messages.reports import ConsumerIdentity


def index_of(subject, *, is_running, has_position=False):
    summary = SimpleNamespace(label=subject.name, reads=["orders"])
    return ConsumerIndex(None, [KnownConsumer(subject, summary, has_position, True, is_running)])


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("has_position", [False, True])
def test_a_reader_that_runs_or_has_a_position_is_an_obstacle(has_position, is_running):
    subject = ConsumerIdentity("processor", "", "totals")
    consumers = index_of(subject, is_running=is_running, has_position=has_position)
    removal = Removal("the feed")
    consumers.refuse_readers(removal, ["others"])
    assert not removal.obstacles
    consumers.refuse_readers(removal, ["orders"])
    assert bool(removal.obstacles) == (has_position or is_running)


@pytest.mark.parametrize("is_running", [False, True])
def test_the_topic_of_schedules_stays_while_another_schedule_runs(monkeypatch, is_running):
    store = AsyncMock()
    store.describe.return_value = [SimpleNamespace(name="removed")]
    monkeypatch.setattr(schedules, "ScheduleStore", lambda *_: store)
    monkeypatch.setattr(schedules, "scheduled_topics", AsyncMock(return_value=["jobs"]))
    consumers = index_of(ConsumerIdentity("schedule", "jobs", "other"), is_running=is_running)
    removal = Removal("the schedule")
    asyncio.run(schedules.plan_schedule(removal, None, consumers, "jobs", "removed"))
    assert (Artifact("topic", "aegis.schedules.jobs") in removal.artifacts) != is_running
