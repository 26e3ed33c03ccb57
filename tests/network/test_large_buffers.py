"""Memory for large replies is used again only when nothing refers to it."""

from __future__ import annotations

from aegis_cluster.network import large_buffers
from aegis_cluster.network.large_buffers import BUFFERS_MAX, BYTES_MIN, LargeBuffers


def test_a_buffer_is_reused_once_its_last_view_is_gone():
    buffers = LargeBuffers()
    first = buffers.take(BYTES_MIN + 5)
    memory = first.obj
    part = first.toreadonly()[7:9]
    del first
    second = buffers.take(BYTES_MIN + 5)
    assert second.obj is not memory
    del part
    third = buffers.take(BYTES_MIN + 9)
    assert third.obj is memory
    assert len(third) == BYTES_MIN + 9


def test_a_buffer_of_another_size_is_not_taken():
    buffers = LargeBuffers()
    memory = buffers.take(4 * BYTES_MIN).obj
    assert buffers.take(BYTES_MIN).obj is not memory
    assert buffers.take(5 * BYTES_MIN).obj is not memory


def test_only_the_last_buffers_are_kept():
    buffers = LargeBuffers()
    views = [buffers.take(BYTES_MIN) for _ in range(BUFFERS_MAX + 3)]
    old = [view.obj for view in views]
    del views
    views = [buffers.take(BYTES_MIN) for _ in range(BUFFERS_MAX + 3)]
    assert sum(view.obj is memory for view in views for memory in old) == BUFFERS_MAX


def test_unneeded_buffers_expire(monkeypatch):
    buffers = LargeBuffers()
    memory = buffers.take(BYTES_MIN).obj
    monkeypatch.setattr(large_buffers, "KEPT_S", 3_600)
    buffers.expire()
    assert buffers.take(BYTES_MIN).obj is memory
    monkeypatch.setattr(large_buffers, "KEPT_S", -1)
    buffers.expire()
    assert buffers.take(BYTES_MIN).obj is not memory
