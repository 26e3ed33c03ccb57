"""Decides what a shard's journal contributes after a restart, as pure functions.

The journal consists of numbered rounds (group commits); each checkpoint starts a new generation of
them. A round has frames, truncations ("cuts"), and claims: the durable indexes of logs whose
segments were synced directly.

The idea: rounds continue the checkpoint's number without a gap. The first missing or damaged round
ends the replay. If no later `synced up to` reaches it, it is a torn tail, whatever follows it on
disk; otherwise it is damage. The remaining rounds are combined into one final state per log: its
hard state, its durable watermark, the truncations of its log, and its frames in the journal.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.ids import NO_INDEX, LogId, LogIndex
from aegis_cluster.storage.journal.journal import (
    Item,
    ItemType,
    ScannedRound,
    item_hard_state,
    item_reset,
    round_claims,
    round_items,
)
from aegis_cluster.storage.types import NO_HARD_STATE, HardState, LogPoint
from aegis_cluster.wire.frame import frame_index, iter_frames

if TYPE_CHECKING:
    from aegis_cluster.storage.journal.checkpoint import CheckpointState


class JournalDamage(NamedTuple):
    """A round that was durable once and cannot be read."""

    round: int
    file: str
    position: int


@dataclass(frozen=True, slots=True)
class JournalFindings:
    """The rounds that recovery uses."""

    rounds: tuple[ScannedRound, ...]
    """The rounds to replay, in order."""
    synced_up_to: int
    """Rounds up to this number were durable."""
    damage: JournalDamage | None
    generation_max: int
    """The highest generation and round number in any valid header. They are never used again."""
    round_max: int


def choose_rounds(
    on_disk: Iterable[ScannedRound], checkpoint: CheckpointState, trusted: int | None = None
) -> JournalFindings:
    """Decide which rounds are replayed.

    trusted: after a failed sync, the last round that was known to be durable. Later ones are
        ignored even if they can be read, because the page cache may have bytes that never reached
        the disk.
    """
    newest = sorted(on_disk, key=lambda scanned: (scanned.header.number, scanned.header.generation))
    by_number = {scanned.header.number: scanned for scanned in newest}
    # A later header may say that a round was synced. If that one is unreadable, it is not torn.
    synced_numbers = [scanned.header.synced_up_to for scanned in by_number.values()]
    synced = max([checkpoint.round, *synced_numbers, trusted or 0])
    chosen: list[ScannedRound] = []
    number = checkpoint.round + 1
    while trusted is None or number <= trusted:
        scanned = by_number.get(number)
        if scanned is None or scanned.body is None:
            break
        chosen.append(scanned)
        number += 1
    return JournalFindings(
        tuple(chosen),
        synced,
        _damage(by_number, number) if number <= synced else None,
        max([checkpoint.generation, *(scanned.header.generation for scanned in newest)]),
        max([checkpoint.round, *by_number]),
    )


def _damage(by_number: Mapping[int, ScannedRound], number: int) -> JournalDamage:
    bad = by_number.get(number)
    return JournalDamage(number, bad.file if bad else "", bad.position if bad else 0)


@dataclass(slots=True)
class LogReplay:
    """The changes of one log in the journal since the checkpoint."""

    hard_state: HardState = NO_HARD_STATE
    durable: LogIndex = NO_INDEX
    """The log's latest durable watermark."""
    reset: LogPoint | None = None
    """Set if the log was replaced by one that starts after this point."""
    lowest_cut: LogIndex | None = None
    """Frames from here on in the segments may be older than the journal's."""
    open_cut: LogIndex | None = None
    """A truncation without later frames. Frames from here on in the segments were removed."""
    frames: dict[int, memoryview] = field(default_factory=dict)
    """The frames that remain in the end, by their first index."""

    def restart(self, begin: LogPoint) -> None:
        """Replace the log by one that starts after `begin`."""
        self.reset = begin
        self.durable = begin.index
        self.lowest_cut = self.open_cut = None
        self.frames.clear()


def replay(findings: JournalFindings, checkpoint: CheckpointState) -> dict[LogId, LogReplay]:
    """Combine the checkpoint and the replayed rounds into one state per log."""
    replays = {
        state.log_id: LogReplay(state.hard_state, state.durable.index) for state in checkpoint.logs
    }
    for scanned in findings.rounds:
        for claim in round_claims(scanned):
            replayed = replays.setdefault(claim.log_id, LogReplay())
            replayed.durable = max(replayed.durable, claim.durable)
        synced = scanned.header.number <= findings.synced_up_to
        for item in round_items(scanned):
            _apply(replays.setdefault(item.log_id, LogReplay()), item, synced=synced)
    return replays


def _apply(replayed: LogReplay, item: Item, *, synced: bool) -> None:
    match item.type:
        case ItemType.FRAMES:
            _apply_frames(replayed, item, synced=synced)
        case ItemType.TRUNCATE:
            _apply_truncate(replayed, LogIndex(item.number))
        case ItemType.HARD_STATE:
            state = item_hard_state(item)
            if state.term >= replayed.hard_state.term:
                replayed.hard_state = state
        case ItemType.RESET:
            replayed.restart(item_reset(item))


def _apply_frames(replayed: LogReplay, item: Item, *, synced: bool) -> None:
    index = item.number
    if replayed.open_cut is not None and index <= replayed.open_cut:
        replayed.open_cut = None
    for position, header in iter_frames(item.data):
        replayed.frames[index] = item.data[position : position + header.size]
        index = header.index + 1
    if synced:  # the frames of a later round were never acknowledged, so they may be missing
        replayed.durable = max(replayed.durable, LogIndex(index - 1))


def _apply_truncate(replayed: LogReplay, from_index: LogIndex) -> None:
    for index in [index for index in replayed.frames if index >= from_index]:
        del replayed.frames[index]
    replayed.durable = min(replayed.durable, LogIndex(from_index - 1))
    replayed.lowest_cut = min(replayed.lowest_cut or from_index, from_index)
    replayed.open_cut = min(replayed.open_cut or from_index, from_index)


def contiguous(frames: Mapping[int, memoryview], first: int) -> Sequence[memoryview]:
    """Return the frames from `first` on, as far as none is missing."""
    run: list[memoryview] = []
    while (frame := frames.get(first)) is not None:
        run.append(frame)
        first = frame_index(frame) + 1
    return run
