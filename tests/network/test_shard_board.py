"""Tests what the processes of a node read about its shards."""

import os
from contextlib import closing

import pytest

from aegis_cluster import limits
from aegis_cluster.network import shard_board
from aegis_cluster.network.shard_board import ShardHeartbeats


@pytest.fixture
def board():
    with closing(ShardHeartbeats.create(2)) as board:
        yield board


@pytest.fixture
def clock(monkeypatch):
    now_ms = [1_000_000]
    monkeypatch.setattr(shard_board, "_now_ms", lambda: now_ms[0])
    return now_ms


def test_another_process_sees_which_process_runs_a_shard(board):
    with closing(ShardHeartbeats(os.dup(board.descriptor))) as other:
        board.started(1, 77, "b" * 32)
        assert other.process(0) is None
        assert other.process(1)[:2] == (77, "b" * 32)
        board.ended(1)
        assert other.process(1) is None


def test_a_shard_is_stuck_while_its_loop_does_not_turn(board, clock):
    for shard in board.shards:
        board.started(shard, 77, "b" * 32)
        board.turned(shard)
    clock[0] += limits.SHARD_STUCK_MS - 1
    board.turned(0)
    assert board.stuck_ms(1) == 0
    clock[0] += 1
    assert [board.stuck_ms(shard) for shard in board.shards] == [0, limits.SHARD_STUCK_MS]
    board.turned(1)
    assert board.stuck_ms(1) == 0


def test_a_shard_without_a_process_is_not_stuck_and_a_new_one_has_time_to_start(board, clock):
    board.started(0, 77, "b" * 32)
    board.turned(0)
    board.ended(0)
    clock[0] += limits.SHARD_START_STUCK_MS
    assert board.stuck_ms(0) == 0
    board.started(0, 78, "c" * 32)
    clock[0] += limits.SHARD_START_STUCK_MS - 1
    assert board.stuck_ms(0) == 0
    clock[0] += 1
    assert board.stuck_ms(0) == limits.SHARD_START_STUCK_MS
