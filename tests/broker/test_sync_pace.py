"""A loop waits for a sync itself only after enough quick syncs."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from aegis_cluster.broker.loop import ShardLoop
from aegis_cluster.broker.sync_pace import QUICK_IN_A_ROW, QUICK_MS, SyncPace
from tests.compiled import COMPILED


def test_a_disk_without_measurements_is_not_waited_for() -> None:
    pace = SyncPace()
    for _ in range(QUICK_IN_A_ROW - 1):
        pace.note(0.3)
        assert not pace.is_quick
    pace.note(0.3)
    assert pace.is_quick


def quick(pace: SyncPace, syncs: int) -> None:
    """Notes `syncs` quick syncs and checks that only the last one makes the disk count as quick."""
    for _ in range(syncs):
        assert not pace.is_quick
        pace.note(QUICK_MS)
    assert pace.is_quick


def test_a_slow_sync_must_be_followed_by_many_quick_ones() -> None:
    pace = SyncPace()
    quick(pace, QUICK_IN_A_ROW)
    pace.note(QUICK_MS + 1)
    for _ in range(QUICK_IN_A_ROW - 1):
        pace.note(1.0)
    pace.note(QUICK_MS + 1)
    quick(pace, QUICK_IN_A_ROW)


def test_a_slower_sync_requires_more_quick_ones() -> None:
    pace = SyncPace()
    pace.note(700.0)
    for _ in range(300):
        pace.note(1.0)
    pace.note(QUICK_MS + 1)
    quick(pace, 400)


@pytest.mark.skipif(COMPILED, reason="does not apply: it passes a stand-in for the loop")
@pytest.mark.parametrize("in_memory", [False, True])
def test_large_writes_begin_early_only_while_the_loop_waits_for_each_sync(in_memory: bool) -> None:
    loop = Mock(_pace=SyncPace())
    loop.shard.manager.in_memory = in_memory
    seen = []
    for took_ms in [1.0] * QUICK_IN_A_ROW + [QUICK_MS + 1]:
        ShardLoop._synced(loop, 1, Mock(), took_ms)
        seen.append(loop._store.rounds.syncs_at_once)
    assert seen == [False] * (QUICK_IN_A_ROW - 1) + [not in_memory, False]
