"""Describes the files of one replica, and what recovery would do with them.

A replica's frames are in its segments, and the newest also in the write-ahead journal of its shard.
`proves_all` makes recovery verify the checksum of every frame. In reports, `group` is the id of the
Raft log, and `watermark` the last index that was ever durable.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from aegis_cluster.storage.files.manifest import (
    PARTITIONS_DIR,
    ManifestEntry,
    entry_from_directory,
    list_manifest,
)
from aegis_cluster.storage.inspect.segment import DISK, SegmentReport, inspect_segment
from aegis_cluster.storage.inspect.shard import HANDLES, LIMITS
from aegis_cluster.storage.log.segment import LogDirectory, parse_segment_name, segment_name
from aegis_cluster.storage.recovery.assessment import LogFiles
from aegis_cluster.storage.recovery.joined import replaced_segments
from aegis_cluster.wire.frame import frame_index

if TYPE_CHECKING:
    from aegis_cluster.storage.journal.checkpoint import LogState
    from aegis_cluster.storage.journal.replay import LogReplay
    from aegis_cluster.storage.recovery.assessment import ShardFiles
    from aegis_cluster.storage.types import Damage, Snapshot


@dataclass(slots=True)
class PartitionReport:
    """The files of one replica. Offsets: start inclusive, end exclusive.

    state: `"ok"`; `"torn tail"` if the next start will cut the end, which was never acknowledged
        here; `"mendable"` if the journal has the frames that a segment lacks; or `"damaged"`.
    """

    topic: str
    partition: int
    group: int
    directory: str
    state: str
    frames: int
    records: int
    first_index: int | None
    last_index: int | None
    start_offset: int | None
    end_offset: int | None
    durable_index: int
    """The last index that was synced here, according to checkpoint and journal."""
    checkpoint: dict[str, Any] | None
    journal: dict[str, Any]
    """The frames in the shard's journal, which may not be in the segments yet."""
    snapshot: dict[str, Any] | None
    problems: list[str]
    segments: list[SegmentReport]


def lone_replica(entry: ManifestEntry, directory: str) -> LogFiles:
    """Return the files of a log without the files of its shard."""
    return LogFiles(entry, LogDirectory(entry.log_id, DISK, directory, LIMITS, HANDLES))


def replicas_of(node_dir: str, shards: list[ShardFiles]) -> list[LogFiles]:
    """Return every replica that the directory has or should have, by topic and partition."""
    listed, _ = list_manifest(DISK, node_dir)
    entries = {entry.log_id: entry for entry in listed if not entry.removing}
    for name in DISK.list_dir(f"{node_dir}/{PARTITIONS_DIR}"):
        guessed = entry_from_directory(name)
        if guessed is not None:
            entries.setdefault(guessed.log_id, guessed)
    return [
        shards[entry.log_id % len(shards)].files_of(entry)
        if shards
        else lone_replica(entry, f"{node_dir}/{PARTITIONS_DIR}/{entry.directory_name}")
        for entry in sorted(
            entries.values(), key=lambda entry: (entry.topic, entry.partition, entry.log_id)
        )
    ]


def segment_paths(replica: LogFiles) -> list[str]:
    """Return the paths of its segments, in order."""
    directory = replica.home.directory
    names = DISK.list_dir(directory) if DISK.exists(directory) else []
    bases = sorted(base for base in map(parse_segment_name, names) if base)
    replaced = replaced_segments(replica.home, bases)
    return [f"{directory}/{segment_name(base)}" for base in bases if base not in replaced]


def inspect_replica(replica: LogFiles, *, frames: bool = False) -> PartitionReport:
    """Read all segments of one replica, frame by frame."""
    entry = replica.entry
    journal = _describe_replay(replica.journal)
    damage = replica.decide(proves_all=True).damage
    segments = [
        inspect_segment(path, entry.log_id, frames=frames) for path in segment_paths(replica)
    ]
    used = [segment for segment in segments if segment.frames]
    return PartitionReport(
        topic=entry.topic,
        partition=entry.partition,
        group=entry.log_id,
        directory=replica.home.directory,
        state="damaged" if damage is not None else _state(segments, replica.journal),
        frames=sum(segment.frames for segment in segments),
        records=sum(segment.records for segment in segments),
        first_index=used[0].first_index if used else None,
        last_index=max((segment.last_index or 0 for segment in used), default=None),
        start_offset=segments[0].base_offset if segments else None,
        end_offset=max((segment.end_offset or 0 for segment in segments), default=None),
        durable_index=replica.journal.durable,
        checkpoint=_describe_state(replica.state),
        journal=journal,
        snapshot=_describe_snapshot(replica.snapshot),
        problems=[] if damage is None else [str(damage)],
        segments=segments,
    )


def _state(segments: list[SegmentReport], journal: LogReplay) -> str:
    """Return the state of a log that is not damaged, based on the problems in its segments."""
    reached = [problem.after_index for segment in segments for problem in segment.problems]
    if any(index + 1 in journal.frames for index in reached):
        return "mendable"
    return "torn tail" if reached else "ok"


def _describe_snapshot(snapshot: Snapshot | None) -> dict[str, Any] | None:
    if snapshot is None:
        return None
    return {"index": snapshot.at, "offset": snapshot.point.offset, "term": snapshot.point.term}


def _describe_state(state: LogState | None) -> dict[str, Any] | None:
    if state is None:
        return None
    vote = state.hard_state.vote
    return {
        "term": state.hard_state.term,
        "vote": None if vote is None else vote.node,
        "first_index": state.first_index,
        "durable_index": state.durable.index,
        "durable_offset": state.durable.offset,
        "commit_index": state.commit_index,
        "watermark": state.last.watermark,
        "log_starts": [list(start) for start in state.log_starts],
        "damage": None if state.damage is None else _describe_damage(state.damage),
    }


def _describe_damage(damage: Damage) -> dict[str, Any]:
    return dict(zip(("group", "index", "file", "position", "reason"), damage, strict=True))


def _describe_replay(journal: LogReplay) -> dict[str, Any]:
    return {
        "frames": len(journal.frames),
        "first_index": min(journal.frames, default=None),
        "last_index": max(map(frame_index, journal.frames.values()), default=None),
        "term": journal.hard_state.term,
        "durable_index": journal.durable,
    }
