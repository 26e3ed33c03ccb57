"""Golden files of every storage format stay readable, and corrupt files are refused.

`python -m tests.storage.test_formats --rewrite` rewrites the files; review the diff. A new version
of a format gets new files, and the old ones must stay readable.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset, Term
from aegis_cluster.storage.files.checked_file import decode_checked, encode_checked, read_checked
from aegis_cluster.storage.files.checked_file import write_checked as write_file
from aegis_cluster.storage.files.manifest import ManifestEntry, read_manifest, write_manifest
from aegis_cluster.storage.files.marker import (
    DiskFailureMarker,
    marker_path,
    read_marker,
    write_marker,
)
from aegis_cluster.storage.files.snapshot import SNAPSHOT_NAME, read_snapshot
from aegis_cluster.storage.journal.checkpoint import (
    CheckpointState,
    LastSegment,
    LogState,
    decode_checkpoint,
    encode_checkpoint,
)
from aegis_cluster.storage.journal.journal import (
    SECTOR_BYTES,
    DirectSyncRecord,
    ItemType,
    RoundBuilder,
    ScannedRound,
    item_hard_state,
    item_reset,
    read_journal,
    round_claims,
    round_items,
    scan_journal,
)
from aegis_cluster.storage.log.segment import (
    decode_segment_header,
    encode_segment_header,
)
from aegis_cluster.storage.log.sparse_index import IndexEntry, SparseIndex, load_index
from aegis_cluster.storage.types import (
    LOG_BEGIN,
    NO_TIME,
    Damage,
    HardState,
    LogPoint,
    SegmentHeader,
    Snapshot,
)
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from tests.storage.support import NODE, data_frame, slices_of, write_snapshot

if TYPE_CHECKING:
    from collections.abc import Callable

GOLDEN = Path(__file__).parent.parent / "data" / "golden" / "storage"
LOG_ID = LogId(7)
POINT = LogPoint(LogIndex(41), Term(3), b"chain..3", RecordOffset(120))
ENTRY = ManifestEntry(LOG_ID, "orders", 2, (Member(NodeId(1), "one"), Member(NodeId(2), "two")))
ENTRIES = [
    IndexEntry(LogIndex(42), RecordOffset(120), NO_TIME, 64, Term(3), b"chain..3"),
    IndexEntry(LogIndex(50), RecordOffset(140), 1_700_000_000_000, 70_000, Term(4), b"chain.50"),
    IndexEntry(LogIndex(60), RecordOffset(160), 1_700_000_000_500, 90_000, Term(4), b"end....6", 1),
]
CHECKPOINT = CheckpointState(
    9,
    1,
    2,
    5,
    77,
    (
        LogState(
            LOG_ID,
            HardState(Term(4), Member(NodeId(2), "two")),
            POINT,
            LogIndex(12),
            LogIndex(40),
            ((LogIndex(20), RecordOffset(30)),),
            LastSegment(LogIndex(41), LogIndex(12), 4_096),
        ),
        LogState(
            LogId(9),
            HardState(Term(0), None),
            LOG_BEGIN,
            LogIndex(1),
            LogIndex(0),
            last=LastSegment(LogIndex(5)),
            damage=Damage(LogId(9), LogIndex(3), "a.log", 99, "frame checksum"),
        ),
    ),
)
MARKER = DiskFailureMarker(12, {LOG_ID: LogIndex(41)}, "fsync failed")


def segment() -> bytes:
    return encode_segment_header(SegmentHeader(LOG_ID, POINT)) + data_frame(LOG_ID, POINT, term=3)


def index() -> bytes:
    disk = SimulatedDisk()
    built = SparseIndex(LOG_ID, LogIndex(42))
    for entry in ENTRIES:
        built.add(entry)
    built.save(lambda: disk.open("/index", create=True))
    return disk.files()["/index"]


def journal() -> bytes:
    """Return two journal rounds of one generation."""
    first = RoundBuilder([DirectSyncRecord(LOG_ID, LogIndex(41))])
    first.add_frames(LOG_ID, LogIndex(42), [data_frame(LOG_ID, POINT, term=3)])
    first.add_truncate(LOG_ID, LogIndex(40))
    second = RoundBuilder()
    second.add_hard_state(LOG_ID, HardState(Term(4), Member(NodeId(2), "two")))
    second.add_hard_state(LogId(8), HardState(Term(1), None))
    second.add_reset(LogId(8), POINT)
    parts = first.encode(generation=5, number=78, synced_up_to=77)
    parts += second.encode(generation=5, number=79, synced_up_to=78)
    return b"".join(parts)


def from_disk(path: str, write: Callable[[SimulatedDisk], None]) -> bytes:
    disk = SimulatedDisk()
    for name in (NODE, f"{NODE}/manifest", f"{NODE}/log"):
        disk.make_dir(name)
    write(disk)
    return disk.files()[path]


def manifest() -> bytes:
    return from_disk(f"{NODE}/manifest/{7:020}", lambda disk: write_manifest(disk, NODE, ENTRY))


SLICED = Snapshot(
    POINT, {"open": [1, 2]}, installed=True, slices=slices_of(LOG_ID, [b"one", b"another"])
)


def snapshot() -> bytes:
    return from_disk(
        f"{NODE}/log/{SNAPSHOT_NAME}",
        lambda disk: write_snapshot(disk, f"{NODE}/log", LOG_ID, SLICED),
    )


def marker() -> bytes:
    return from_disk(marker_path(NODE), lambda disk: write_marker(disk, NODE, MARKER))


FILES: dict[str, Callable[[], bytes]] = {
    "segment-v1.log": segment,
    "sparse-index-v1.index": index,
    "journal-v1": journal,
    "checkpoint-v1": lambda: encode_checkpoint(CHECKPOINT),
    "checked-file-v1": lambda: encode_checked(kind="example", version=3, body=["a", 1, b"\0"]),
    "manifest-v1": manifest,
    "snapshot-v2": snapshot,
    "damage-marker-v1": marker,
}


def golden(name: str) -> bytes:
    return (GOLDEN / name).read_bytes()


def on_disk(path: str, name: str) -> SimulatedDisk:
    disk = SimulatedDisk()
    disk.make_dir(NODE)
    disk.open(path, create=True).pwrite(golden(name), 0)
    return disk


@pytest.mark.parametrize("name", FILES)
def test_written_files_equal_the_golden_files(name: str) -> None:
    assert FILES[name]() == golden(name)


def test_golden_segment() -> None:
    data = golden("segment-v1.log")
    assert decode_segment_header(data) == SegmentHeader(LOG_ID, POINT)
    assert data[64:] == data_frame(LOG_ID, POINT, term=3)


def test_golden_index() -> None:
    found = load_index(LOG_ID, LogIndex(42), golden("sparse-index-v1.index"))
    assert [found[place] for place in range(len(found))] == ENTRIES
    assert found.sealed


def test_golden_journal() -> None:
    first, second = scan_journal(golden("journal-v1"), file="journal-b", generation_min=5)
    assert (first.header.number, first.header.synced_up_to, first.position) == (78, 77, 0)
    assert second.position % SECTOR_BYTES == 0
    assert round_claims(first) == [(7, 41)]
    frames, cut = round_items(first)
    assert (frames.type, frames.log_id, frames.number) == (ItemType.FRAMES, 7, 42)
    assert bytes(frames.data) == data_frame(LOG_ID, POINT, term=3)
    assert (cut.type, cut.number) == (ItemType.TRUNCATE, 40)
    vote, none, reset = round_items(second)
    assert item_hard_state(vote) == HardState(Term(4), Member(NodeId(2), "two"))
    assert item_hard_state(none) == HardState(Term(1), None)
    assert item_reset(reset) == POINT


def test_golden_checkpoint() -> None:
    assert decode_checkpoint(golden("checkpoint-v1")) == CHECKPOINT
    assert decode_checkpoint(golden("checkpoint-v1") + b"left over") == CHECKPOINT


def test_golden_checked_files() -> None:
    found = decode_checked(golden("checked-file-v1"), kind="example")
    assert found == (3, ["a", 1, b"\0"])
    with pytest.raises(CorruptLog):
        decode_checked(golden("checked-file-v1"), kind="other")
    assert read_manifest(on_disk(f"{NODE}/m", "manifest-v1"), f"{NODE}/m") == ENTRY
    disk = on_disk(f"{NODE}/{SNAPSHOT_NAME}", "snapshot-v1")
    with pytest.raises(CorruptLog, match="unknown version 1"):  # no release wrote this version
        read_snapshot(disk, NODE, LOG_ID)
    disk = on_disk(f"{NODE}/{SNAPSHOT_NAME}", "snapshot-v2")
    assert read_snapshot(disk, NODE, LOG_ID) == SLICED
    assert read_marker(on_disk(marker_path(NODE), "damage-marker-v1"), NODE) == MARKER


@pytest.mark.parametrize("zeros", [0, 100, 3 << 20])
def test_a_journal_that_ends_in_zeros_is_read_whole(zeros: int) -> None:
    disk = SimulatedDisk()
    file = disk.open("/journal", create=True)
    file.allocate(16 << 20)
    builder = RoundBuilder()
    builder.add_frames(LOG_ID, LogIndex(1), [b"frame" + bytes(zeros)])
    places = [0, 5 << 20]
    for number, place in enumerate(places, start=1):
        parts = builder.encode(generation=5, number=number, synced_up_to=0)
        file.pwritev(parts, place)
    data = read_journal(file)
    assert len(data) <= (6 << 20)
    rounds = scan(data)
    assert [round_.position for round_ in rounds] == places
    for round_ in rounds:
        assert [bytes(item.data) for item in round_items(round_)] == [b"frame" + bytes(zeros)]


def flipped(data: bytes) -> list[bytes]:
    """Return copies of the data, each with one bit flipped in another byte."""
    wrong = []
    for place in range(len(data)):
        damaged = bytearray(data)
        damaged[place] ^= 1 << (place % 8)
        wrong.append(bytes(damaged))
    return wrong


def test_a_file_with_any_flipped_bit_is_refused() -> None:
    for wrong in flipped(golden("checked-file-v1")):
        with pytest.raises(CorruptLog):
            decode_checked(wrong, kind="example")
    for wrong in flipped(golden("checkpoint-v1")):
        with pytest.raises(CorruptLog):
            decode_checkpoint(wrong)
    for wrong in flipped(golden("segment-v1.log")[:64]):
        with pytest.raises(CorruptLog):
            decode_segment_header(wrong)


def test_a_flipped_bit_never_yields_a_wrong_journal_round_or_index_entry() -> None:
    data = golden("journal-v1")
    whole = {round_.header.number: bytes(round_.body or b"") for round_ in scan(data)}
    for wrong in flipped(data):
        for round_ in scan(wrong):
            assert round_.body is None or bytes(round_.body) == whole[round_.header.number]
    data = golden("sparse-index-v1.index")
    for wrong in flipped(data):
        found = load_index(LOG_ID, LogIndex(42), wrong)
        assert [found[place] for place in range(len(found))] == ENTRIES[: len(found)]
        assert len(found) < len(ENTRIES)


def scan(data: bytes) -> list[ScannedRound]:
    return scan_journal(data, file="", generation_min=5)


@pytest.mark.parametrize("share", [0, 0.2, 0.5, 0.9, 0.99])
def test_a_truncated_file_is_refused(share: float) -> None:
    for name in ("checked-file-v1", "checkpoint-v1"):
        short = golden(name)[: int(len(golden(name)) * share)]
        with pytest.raises(CorruptLog):
            decode_checked(short, kind="example")
        with pytest.raises(CorruptLog):
            decode_checkpoint(short)
    with pytest.raises(CorruptLog):
        decode_segment_header(golden("segment-v1.log")[: int(64 * share)])


def test_a_failed_write_leaves_the_old_checked_file() -> None:
    disk = SimulatedDisk()
    write_file(disk, "/f", kind="example", version=1, body="old")
    disk.fail_next("sync", "/f")
    with pytest.raises(OSError, match="Input/output"):
        write_file(disk, "/f", kind="example", version=2, body="new")
    assert read_checked(disk, "/f", kind="example") == (1, "old")
    write_file(disk, "/f", kind="example", version=2, body="new")
    assert read_checked(disk, "/f", kind="example") == (2, "new")
    with pytest.raises(FileNotFoundError):
        read_checked(disk, "/missing", kind="example")


def rewrite() -> None:
    """Rewrite every golden file."""
    GOLDEN.mkdir(parents=True, exist_ok=True)
    for name, build in FILES.items():
        (GOLDEN / name).write_bytes(build())


if __name__ == "__main__" and "--rewrite" in sys.argv:
    rewrite()
