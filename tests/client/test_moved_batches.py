"""A batch that a growth has split still counts as lost if nobody waits for it any more."""

import asyncio
from types import SimpleNamespace

import pytest

from aegis_cluster.client.publish.batches import OpenBatch, ProducerOptions
from aegis_cluster.client.publish.buffer import Buffer
from aegis_cluster.errors import TopicFull
from tests.places import run_simulated


@pytest.mark.parametrize(("result", "lost"), [(TopicFull("It is full."), 2), ((7, 0), 0)])
def test_a_moved_batch_that_fails_after_it_was_reported_as_sent_is_counted(result, lost):
    async def work():
        buffer = Buffer(asyncio.get_running_loop(), 10**6)
        info = SimpleNamespace(settings=SimpleNamespace(compression="none"))
        batch = OpenBatch(buffer, ProducerOptions(), info, 0)
        batch.admit([(0, b"k", b"v", [])] * 2, 0, 10**6, 60, hashed_by=1)
        batch.outcome.end((-1, 0), 2)  # as with acks="none"
        batch.move()(result)
        return buffer.lost.count, buffer.used

    assert run_simulated(work()) == (lost, 0)
