"""Tables that test the pure functions that plan syncs and replay the journal."""

from __future__ import annotations

import pytest

from aegis_cluster.ids import LogId, LogIndex, RecordOffset, Term
from aegis_cluster.storage.journal.checkpoint import CheckpointState, LogState
from aegis_cluster.storage.journal.journal import (
    DirectSyncRecord,
    RoundBuilder,
    ScannedRound,
    scan_journal,
)
from aegis_cluster.storage.journal.replay import JournalFindings, choose_rounds, replay
from aegis_cluster.storage.journal.sync_plan import LogWork, sync_plan
from aegis_cluster.storage.types import LOG_BEGIN, HardState, LogPoint, StoreLimits
from tests.storage.support import VOTERS, after, data_frame

LOG_ID = LogId(3)
LIMITS = StoreLimits(direct_log_bytes=100, direct_logs=2)


@pytest.mark.parametrize(
    ("work", "direct"),
    [
        ([], set()),
        ([(1, 99, False)], set()),
        ([(1, 100, False)], {1}),
        ([(1, 100, True)], set()),  # a truncated log must use the journal
        ([(1, 100, False), (2, 10, False)], {1}),
        ([(1, 100, False), (2, 300, False), (3, 200, False)], {2, 3}),
        ([(2, 100, False), (1, 100, False), (3, 100, False)], {1, 2}),
    ],
)
def test_the_sync_plan_writes_large_logs_past_the_journal(
    work: list[tuple[int, int, bool]], direct: set[int]
) -> None:
    plan = sync_plan(
        [LogWork(LogId(log_id), size, forced) for log_id, size, forced in work], LIMITS
    )
    assert plan == direct


def checkpoint(last_round: int = 10, *, durable: LogPoint = LOG_BEGIN) -> CheckpointState:
    state = LogState(LOG_ID, HardState(Term(1), None), durable, LogIndex(1), LogIndex(0))
    return CheckpointState(1, 0, 1, 5, last_round, (state,))


def found(number: int, claim: int, *, generation: int = 5, bad: bool = False) -> ScannedRound:
    parts = RoundBuilder().encode(generation=generation, number=number, synced_up_to=claim)
    scanned = scan_journal(b"".join(parts), file=f"file-{generation}", generation_min=0)[0]
    return scanned._replace(body=None) if bad else scanned


@pytest.mark.parametrize(
    ("rounds", "replayed", "damaged"),
    [
        ([], [], None),
        ([(11, 10)], [11], None),
        ([(11, 10), (12, 11), (13, 12)], [11, 12, 13], None),
        ([(11, 10), (12, 11, "bad")], [11], None),  # a torn tail
        ([(11, 10), (12, 10, "bad"), (13, 10)], [11], None),  # later rounds do not count
        ([(11, 10), (13, 11)], [11], None),
        ([(11, 10), (12, 11, "bad"), (13, 12)], [11], 12),  # 13 says that 12 was durable
        ([(11, 10), (13, 12)], [11], 12),
        ([(11, 10, "bad"), (12, 11, "bad")], [], 11),  # the header of a torn round still counts
        ([(12, 11)], [], 11),
        ([(9, 8), (10, 9), (11, 10)], [11], None),  # the checkpoint covers 9 and 10
    ],
)
def test_replay_ends_before_the_first_missing_or_corrupt_round(
    rounds: list[tuple[int, int] | tuple[int, int, str]],
    replayed: list[int],
    damaged: int | None,
) -> None:
    given = [found(round_[0], round_[1], bad=len(round_) > 2) for round_ in rounds]
    findings = choose_rounds(reversed(given), checkpoint())
    assert [round_.header.number for round_ in findings.rounds] == replayed
    assert (findings.damage.round if findings.damage else None) == damaged


def test_rounds_continue_in_the_next_journal_generation() -> None:
    findings = choose_rounds([found(12, 11, generation=6), found(11, 10)], checkpoint())
    assert [round_.header.number for round_ in findings.rounds] == [11, 12]
    assert (findings.generation_max, findings.round_max) == (6, 12)


def test_rounds_written_after_a_failed_sync_are_not_replayed() -> None:
    given = [found(11, 10), found(12, 11), found(13, 11)]
    findings = choose_rounds(given, checkpoint(), trusted=12)
    assert [round_.header.number for round_ in findings.rounds] == [11, 12]
    assert findings.damage is None
    assert findings.round_max == 13


def read_rounds(*builders: RoundBuilder, synced: int = 0) -> JournalFindings:
    rounds = []
    for number, builder in enumerate(builders, start=11):
        parts = builder.encode(generation=5, number=number, synced_up_to=number - 1)
        rounds += scan_journal(b"".join(parts), file="", generation_min=5)
    return JournalFindings(tuple(rounds), synced, None, 5, 11)


def frames(count: int, *, term: int = 1, start: LogPoint = LOG_BEGIN) -> list[bytes]:
    point, encoded = start, []
    for _ in range(count):
        encoded.append(data_frame(LOG_ID, point, term=term))
        point = after(point, encoded[-1])
    return encoded


def test_a_replayed_truncation_removes_frames_and_lowers_the_watermark() -> None:
    first, second, third = RoundBuilder(), RoundBuilder(), RoundBuilder()
    encoded = frames(4)
    first.add_frames(LOG_ID, LogIndex(1), encoded)
    second.add_truncate(LOG_ID, LogIndex(3))
    log_id = replay(read_rounds(first, second, synced=12), checkpoint())[LOG_ID]
    assert sorted(log_id.frames) == [1, 2]
    assert (log_id.durable, log_id.lowest_cut, log_id.open_cut) == (2, 3, 3)
    replaced = frames(1, term=2, start=after(after(LOG_BEGIN, encoded[0]), encoded[1]))
    third.add_frames(LOG_ID, LogIndex(3), replaced)
    log_id = replay(read_rounds(first, second, third, synced=12), checkpoint())[LOG_ID]
    assert bytes(log_id.frames[3]) == replaced[0]
    assert (log_id.durable, log_id.lowest_cut, log_id.open_cut) == (2, 3, None)


def test_only_synced_rounds_raise_the_watermark() -> None:
    first, second = RoundBuilder(), RoundBuilder([DirectSyncRecord(LOG_ID, LogIndex(9))])
    first.add_frames(LOG_ID, LogIndex(1), frames(4))
    assert replay(read_rounds(first, synced=10), checkpoint())[LOG_ID].durable == 0
    assert replay(read_rounds(first, synced=11), checkpoint())[LOG_ID].durable == 4
    assert replay(read_rounds(first, second, synced=11), checkpoint())[LOG_ID].durable == 9


def test_replay_keeps_the_hard_state_with_the_highest_term() -> None:
    first, second = RoundBuilder(), RoundBuilder()
    first.add_hard_state(LOG_ID, HardState(Term(4), VOTERS[0]))
    second.add_hard_state(LOG_ID, HardState(Term(3), VOTERS[1]))
    assert replay(read_rounds(first, second), checkpoint())[LOG_ID].hard_state == (4, VOTERS[0])


def test_a_replayed_reset_discards_earlier_frames_and_truncations() -> None:
    first, second = RoundBuilder(), RoundBuilder()
    begin = LogPoint(LogIndex(50), Term(3), b"chain.50", RecordOffset(80))
    first.add_frames(LOG_ID, LogIndex(1), frames(4))
    first.add_truncate(LOG_ID, LogIndex(2))
    second.add_reset(LOG_ID, begin)
    log_id = replay(read_rounds(first, second, synced=12), checkpoint())[LOG_ID]
    assert (log_id.reset, log_id.durable) == (begin, 50)
    assert (log_id.frames, log_id.lowest_cut, log_id.open_cut) == ({}, None, None)
