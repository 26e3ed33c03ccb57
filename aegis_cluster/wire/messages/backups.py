"""The requests of a backup. A token identifies one run.

A backup copies all logs up to one consistent point, the *cut*. It pins the logs of each shard
against deletion, holds them briefly to take the cut, and then reads their state snapshots and their
frames. Bulk data follows a reply's fields as a raw part.
"""

from typing import Annotated, Final

from msgspec import Meta

from aegis_cluster.ids import Member
from aegis_cluster.wire.messages.base import (
    EmptyReply,
    IdempotencyToken,
    Log,
    Message,
    Number,
    Request,
)
from aegis_cluster.wire.messages.records import MetadataChanged
from aegis_cluster.wire.protocol import Api

HOLD_MS_MAX: Final = 3_200

Point = tuple[Number, Number, bytes, Number]
"""A log after a frame: its index, term and chained hash, and the next offset."""


class Pinned(Message):
    """A pin.

    serial: stays the same for as long as the pin lasts.
    """

    serial: Number


class PinLogs(Request[Pinned]):
    """Keep a shard from deleting and compacting frames, or with `keep` false, end all of a run.

    cuts_soon: a hold follows, so the shard should begin no hand-over of a leadership.
    """

    api = Api.BACKUP_PIN
    token: IdempotencyToken
    keep: bool
    cuts_soon: bool


class HoldLogs(Request[EmptyReply]):
    """Keep a pinned shard from applying frames until `CutLogs`, at most for `hold_ms`.

    cut: rises with each attempt of a run.
    """

    api = Api.BACKUP_HOLD
    token: IdempotencyToken
    cut: Number
    serial: Number
    hold_ms: Annotated[int, Meta(ge=0, le=HOLD_MS_MAX)]


class LogCut(Message):
    """A log as its leader has it at the cut.

    size: its bytes on disk.
    clean_to, expired_to: below these offsets, aborted transactions may be forgotten, and tombstones
        removed.
    doubtful_from: no record below it is aborted or undecided.
    """

    log: Log
    topic: str
    partition: Number
    term: Number
    voters: list[Member]
    begin: Point
    end: Point
    size: Number
    clean_to: Number
    expired_to: Number
    doubtful_from: Number


class ShardCut(Message):
    """The state of one shard's logs at the cut.

    metadata_index, release: of its metadata.
    all_logs: those of the whole cluster, if it is the controller.
    terms: of all its intact replicas.
    """

    member: Member
    metadata_index: Number
    release: Number
    all_logs: list[Log]
    terms: dict[Log, Number]
    led: list[LogCut]


class CutLogs(Request[EmptyReply]):
    """Capture the logs that a held shard leads, and end the hold. The raw part of the reply is a
    `ShardCut`, whose lists may be too long for fields."""

    api = Api.BACKUP_CUT
    token: IdempotencyToken
    cut: Number


class StateChunk(Message):
    """The raw part is a list in msgpack: a state snapshot's header, and then its chunks."""

    is_last: bool


class ReadState(Request[StateChunk]):
    """Request the next chunk of a captured state, or the last one again."""

    api = Api.BACKUP_STATE
    token: IdempotencyToken
    cut: Number
    log: Log
    chunk: Number


class CutFrames(Message):
    """Whole frames, in the raw part.

    trusted_to: up to this index, compaction has used nothing that came after the cut.
    """

    trusted_to: Number


class ReadFrames(Request[CutFrames]):
    """Request frames of a log from its leader. Refused with `OffsetOutOfRange` if they are gone."""

    api = Api.BACKUP_FRAMES
    token: IdempotencyToken
    cut: Number
    log: Log
    first: Annotated[int, Meta(ge=1)]
    last: Number


class NoteBackup(Request[MetadataChanged]):
    """Notify the controller of a backup that has ended.

    age_ms: of its cut, since clocks may differ.
    has_failed: only for a cluster that has completed its upgrade to release 0.6; older nodes would
        overlook it.
    """

    api = Api.BACKUP_NOTE
    age_ms: Number
    has_failed: bool = False
