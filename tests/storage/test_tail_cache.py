"""Cached frames leave by age."""

from aegis_cluster.storage.log.tail_cache import FrameMeta, Tail, TailCache
from aegis_cluster.storage.types import LogPoint
from aegis_cluster.wire.frame import DATA


def add(cache, tail, index, *, is_in_segment=True):
    meta = FrameMeta(LogPoint(index, 1, 0, index), 10, 0, DATA, 0, index)
    cache.extend(tail, [bytes(10)], [meta])
    if is_in_segment:
        tail.pinned_above = index


def next_generation(cache):
    cache.next_generation()
    while cache.evict_old(2):
        pass


def test_a_frame_stays_for_one_whole_generation():
    cache = TailCache(10**6)
    tail = Tail()
    for index in range(1, 6):
        add(cache, tail, index)
    next_generation(cache)
    add(cache, tail, 6)
    assert len(tail) == 6
    next_generation(cache)
    assert (len(tail), tail.first) == (1, 6)


def test_a_frame_that_is_not_in_its_segment_stays_and_holds_no_others():
    cache = TailCache(10**6)
    quiet = Tail()
    busy = Tail()
    add(cache, quiet, 1, is_in_segment=False)
    for index in range(1, 6):
        add(cache, busy, index)
    for _ in range(2):
        next_generation(cache)
    assert (len(quiet), len(busy)) == (1, 0)
    quiet.pinned_above = 1
    for _ in range(2):
        next_generation(cache)
    assert (len(cache), cache.size_bytes) == (0, 0)
