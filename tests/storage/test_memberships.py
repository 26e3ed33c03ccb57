"""A log keeps its MEMBERSHIP frames, so that a replica knows its members after a restart."""

from __future__ import annotations

from aegis_cluster.ids import LogId, LogIndex
from aegis_cluster.wire.frame import FrameKind
from tests.storage.support import (
    VOTERS,
    commit_round,
    create_log,
    frames_after,
    new_disk,
    open_store,
    plain_frame,
    run_checkpoint,
)

LOG_ID = LogId(0)
PAYLOAD = b"noop"


def test_memberships_survive_a_restart_and_are_removed_by_a_truncation() -> None:
    disk = new_disk()
    store, _ = open_store(disk)
    log = create_log(store, LOG_ID, "t", 0, VOTERS)
    store.append(LOG_ID, [plain_frame(LOG_ID, log.end, FrameKind.MEMBERSHIP)])
    store.append(LOG_ID, frames_after(log, 2))
    commit_round(store)
    run_checkpoint(store)
    store.append(LOG_ID, [plain_frame(LOG_ID, log.end, FrameKind.MEMBERSHIP)])
    commit_round(store)
    assert log.memberships == ((LogIndex(1), PAYLOAD), (LogIndex(4), PAYLOAD))
    store, found = open_store(disk)
    assert found[LOG_ID].log.memberships == ((LogIndex(1), PAYLOAD), (LogIndex(4), PAYLOAD))
    store.truncate(LOG_ID, LogIndex(4))
    commit_round(store)
    _, found = open_store(disk)
    assert found[LOG_ID].log.memberships == ((LogIndex(1), PAYLOAD),)


def test_the_newest_membership_below_the_start_of_the_log_is_kept() -> None:
    disk = new_disk()
    store, _ = open_store(disk)
    log = create_log(store, LOG_ID, "t", 0, VOTERS)
    for _ in range(2):
        store.append(LOG_ID, [plain_frame(LOG_ID, log.end, FrameKind.MEMBERSHIP)])
    store.append(LOG_ID, frames_after(log, 40, size=1_000))
    commit_round(store)
    assert store.drop_before(LOG_ID, LogIndex(30)) > 2
    assert log.memberships == ((LogIndex(2), PAYLOAD),)
    run_checkpoint(store)
    _, found = open_store(disk)
    assert found[LOG_ID].log.memberships == ((LogIndex(2), PAYLOAD),)
