"""A checkpoint rewrites only the pages of its slot that have changed."""

from __future__ import annotations

import random

from aegis_cluster.storage.journal.checkpoint import PAGE_BYTES, write_changed_pages


class Slot:
    def __init__(self):
        self.data = bytearray()
        self.written = 0

    def pread(self, size, position):
        return bytes(self.data[position : position + size])

    def pwrite(self, data, position):
        assert position <= len(self.data)
        self.data[position : position + len(data)] = data
        self.written += len(data)


def test_one_change_costs_one_page():
    slot = Slot()
    data = bytearray(random.Random(1).randbytes(40 * PAGE_BYTES))
    write_changed_pages(slot, bytes(data))
    data[17 * PAGE_BYTES] ^= 1
    write_changed_pages(slot, bytes(data))
    assert (slot.data, slot.written) == (data, 41 * PAGE_BYTES)


def test_a_slot_has_the_new_bytes_after_any_change_or_damage():
    rng = random.Random(2)
    slot = Slot()
    data = bytearray(rng.randbytes(3 * PAGE_BYTES))
    for _ in range(300):
        start = rng.randrange(len(data))
        data[start : start + rng.randrange(PAGE_BYTES)] = rng.randbytes(rng.randrange(PAGE_BYTES))
        write_changed_pages(slot, bytes(data))
        assert slot.data[: len(data)] == data
        slot.data[rng.randrange(len(slot.data))] ^= 1
