"""Branches of the journal and of rounds that random steps do not reach."""

from __future__ import annotations

import errno

import pytest

from aegis_cluster.errors import StorageFailed
from aegis_cluster.ids import LogIndex
from aegis_cluster.storage.journal.journal import SECTOR_BYTES, RoundBuilder, scan_journal
from aegis_cluster.storage.types import LogPoint
from tests.storage.support import (
    VOTERS,
    commit_round,
    create_log,
    frames_after,
    install,
    new_disk,
    open_store,
)


@pytest.fixture
def disk():
    return new_disk()


@pytest.fixture
def store(disk):
    return open_store(disk)[0]


@pytest.fixture
def log(store):
    return create_log(store, 0, "t", 0, VOTERS)


def test_a_message_that_looks_like_a_round_is_not_taken_for_one():
    looks_so = b"".join(RoundBuilder().encode(generation=1, number=9, synced_up_to=8))
    real = b"".join(RoundBuilder().encode(generation=1, number=2, synced_up_to=0))
    torn = (bytes(100) + looks_so).ljust(2 * SECTOR_BYTES, b"\0")
    found = scan_journal(torn + real, file="journal-b", generation_min=1)
    assert [round_.header.number for round_ in found] == [2]


def test_a_disk_error_while_the_journal_grows_is_not_taken_for_a_full_disk(disk, store, log):
    def fail(path):
        raise OSError(errno.EIO, "Input/output error", path)

    def write_on():
        for _ in range(100):
            store.append(0, frames_after(log, 1, size=900))
            commit_round(store)

    disk.before_growth = fail
    with pytest.raises(StorageFailed, match="journal"):
        write_on()


def test_a_round_that_has_ended_with_a_later_one_reports_nothing_more(store, log):
    tickets = []
    for _ in range(3):
        store.append(0, frames_after(log, 1))
        tickets.append(store.rounds.begin())
    store.rounds.sync(tickets[1])
    assert store.rounds.end(tickets[1]) == {0: 2}
    assert store.rounds.end(tickets[0]) == {}
    assert (log.durable_index, store.rounds.open) == (2, tickets[2:])


def test_frames_before_a_replacement_that_does_not_fit_are_not_reported(store, log):
    store.append(0, frames_after(log, 60, size=900))
    install(store, 0, LogPoint(LogIndex(2), 1, bytes(8), 2), "fold")
    assert commit_round(store).get(0, 2) == 2
    assert store.logs.staged, "the journal is too small for all of it"
    assert log.durable_index == 2
