"""The commands in the logs of `__later+`, the internal topic that holds delayed messages.

A message is named by the offset of its `Schedule`. Its *target* is the first log of its topic,
which no other topic ever has, not even one of the same name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from aegis_cluster import versions
from aegis_cluster.ids import LogId
from aegis_cluster.wire.commands import Command, CommandCodec

if TYPE_CHECKING:
    from aegis_cluster.wire.layout import Bytes


class ClockReading(NamedTuple):
    """A moment on two clocks.

    lived_ms: the log's replicated monotonic clock.
    wall_ms: the leader's time of day.
    is_kept: whether NTP synchronizes `wall_ms`.
    """

    lived_ms: int = 0
    wall_ms: int = 0
    is_kept: bool = False


class DelayAnnotation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata of a frame, or the payload of one that only notes the time.

    target, topic: of the `Schedule` records in the frame; without them it has the commands below.
    dropped: the number of messages that it cancels because their topic is gone.
    arrived: the source, term and index of an outbox batch; see `arrivals`.
    has_task_rows: its records store task results, and are never delivered.
    """

    moment: ClockReading | None = None
    target: LogId | None = None
    topic: str = ""
    dropped: int = 0
    arrived: tuple[LogId, int, int] | None = None
    has_task_rows: bool = msgspec.field(default=False, name="has_facts")

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


_NOTES: Final = msgspec.msgpack.Decoder(DelayAnnotation)


def decode_delay_annotation(data: Bytes) -> DelayAnnotation:
    """Decode an annotation. Those of event stores and feeds come out empty."""
    return _NOTES.decode(data)


class Send(Command, frozen=True, tag="send"):
    """Make an outbox batch of these messages for a log. From now on they cannot be cancelled."""

    log: LogId
    messages: list[int]


class Sent(Command, frozen=True, tag="sent"):
    """The outbox batch for this log is committed there."""

    log: LogId


class Cancel(Command, frozen=True, tag="cancel"):
    messages: list[int]


class TimetableEntry(NamedTuple):
    """A message as the timetable has it.

    state: waiting, sending, cancelled and so on; see `timetable`.
    spread: its partition is this, modulo the number of partitions.
    schedule: its `Schedule`; empty once it is cancelled.
    log, term, frame: of its outbox batch.
    doubted_ms, least_ms: the requested time of day and the earliest due time, if the leader's clock
        seemed wrong.
    """

    id: int
    stored_ms: int
    target: LogId
    topic: str
    due_ms: int
    spread: int
    state: int
    schedule: bytes
    log: LogId | None = None
    term: int = 0
    frame: int = 0
    doubted_ms: int | None = None
    least_ms: int = 0


class CopyForward(Command, frozen=True, tag="keep"):
    """A copy of a message, so that the log before this frame can be deleted."""

    entry: TimetableEntry


Decision = Send | Sent | Cancel | CopyForward

CODEC: Final = CommandCodec(Decision, versions.DELAYED_COMMANDS)
