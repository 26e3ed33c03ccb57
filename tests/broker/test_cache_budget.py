"""Frames get the memory that producers and event streams leave."""

from __future__ import annotations

import pytest

from aegis_cluster import limits
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.maintenance import cache_budget
from aegis_cluster.wire.event_frames import NO_STREAM
from tests.broker.events.test_runs_in_a_cluster import fill, finalized
from tests.broker.events.test_state_machine import ids


@pytest.mark.parametrize(("used_mb", "left_mb"), [(20, 96), (80, 48), (400, 16)])
def test_streams_take_their_memory_from_the_frames(used_mb, left_mb, monkeypatch):
    store = finalized(1)
    host = store.client.host
    fill(store, 500)
    rows = host.partition(store.log_id).state.of(EventStateMachine).rows_in_memory
    monkeypatch.setattr(cache_budget, "ROW_BYTES", used_mb * limits.MIB / rows)
    store.cluster.tick(40)
    full = host.store.limits.tail_cache_bytes
    assert store.append(["new", NO_STREAM, ids(1_000)]) == [[0, 0]]
    assert host.store.cache.size_bytes == pytest.approx(full * left_mb / 96, abs=1_000)


def test_the_largest_caches_fit_the_budget_together():
    producers = limits.PRODUCERS_IN_MEMORY_MAX * cache_budget.PRODUCER_BYTES
    streams = limits.EVENT_STREAMS_CACHED * cache_budget.ROW_BYTES
    assert producers + streams + limits.TAIL_CACHE_BYTES_MIN <= limits.SHARD_CACHES_BYTES
