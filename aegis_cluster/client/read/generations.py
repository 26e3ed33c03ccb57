"""Lets a subscriber pass a boundary of a grown topic once everything before it is finished.

Its own partitions are finished when the program has got their messages and asks for more. Those of
other members are finished when the group has committed their boundary.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from aegis_cluster.basics.concurrency.tasks import Tasks
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.coordinators import positions_of
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import TopicPartition

if TYPE_CHECKING:
    from aegis_cluster.client.read.fetcher import Fetcher
    from aegis_cluster.client.read.membership import Membership
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.growth import Boundary

POLL_S: Final = 0.2
ASK_S: Final = 5.0
ACK_WAIT_S: Final = 5.0
"""A program that has not acknowledged its last messages by then may be waiting for more."""
WARN_AFTER_S: Final = 30.0

log = logging.getLogger(__name__)


class GatedReader(Protocol):
    """The part of a subscriber that its gate uses; see `ReadBuffer`."""

    membership: Membership | None
    paused: set[TopicPartition]

    def reader(self) -> Fetcher: ...
    def positions(self) -> dict[TopicPartition, int]: ...


class GenerationGate:
    """Decides how far one subscriber may read in topics that have grown."""

    def __init__(self, session: Session, buffer: GatedReader) -> None:
        self._session = session
        self._buffer = buffer
        self.is_finished: Callable[[str, Boundary], bool] = lambda _topic, _boundary: True
        """Whether the program has done its own work before a boundary, for one that has some."""
        self._committed: dict[LogId, int] = {}
        """The last known positions of the group."""
        self._waiting_since: dict[str, float] = {}
        self._delivered_at: dict[str, float] = {}
        self._warning = RepeatedWarning(log)
        self._tasks = Tasks(lambda error: buffer.reader().broke_down(error))

    def advance(self) -> None:
        """Pass the boundaries that are reached. Called when the program asks for more."""
        fetcher = self._buffer.reader()
        for info in fetcher.blocked_topics():
            while (boundary := fetcher.next_boundary(info)) is not None:
                if not self.is_finished(info.name, boundary):
                    break
                if (unfinished := self._first_unfinished(info, boundary)) is not None:
                    self._wait(info, boundary, unfinished)
                    break
                self._waiting_since.pop(info.name, None)
                self._delivered_at.pop(info.name, None)
                fetcher.pass_boundary(info.name, boundary)

    def forget_positions(self) -> None:
        """Ask the group again, because it may have been reset since the last assignment."""
        self._committed.clear()

    async def close(self) -> None:
        await self._tasks.close()

    def _first_unfinished(self, info: TopicInfo, boundary: Boundary) -> TopicPartition | None:
        buffer = self._buffer
        positions = buffer.positions()
        ends = {TopicPartition(info.name, number): end for number, end in enumerate(boundary)}
        behind = [p for p, end in ends.items() if positions.get(p, end) < end]
        for partition in behind:
            if partition not in buffer.paused:
                self._delivered_at.pop(info.name, None)
                return partition
        for partition, end in ends.items():
            if partition not in positions and self._position_elsewhere(info, partition) < end:
                return partition
        if (unacknowledged := self._first_unacknowledged(info, ends)) is not None:
            return unacknowledged
        if behind:
            self._warning.warn(
                "paused",
                f"{behind[0]} is paused before its topic grew, and the other partitions continue."
                " When it is resumed, its messages may be older than delivered ones of the same"
                " keys.",
            )
        return None

    def _position_elsewhere(self, info: TopicInfo, partition: TopicPartition) -> float:
        membership = self._buffer.membership
        if membership is not None and not membership.keeps_positions:
            return math.inf  # its members cannot see each other's progress
        return self._committed.get(info.partitions[partition.partition].log_id, 0)

    def _first_unacknowledged(
        self, info: TopicInfo, ends: dict[TopicPartition, int]
    ) -> TopicPartition | None:
        """After a crash, such a message would be delivered again, without the newer ones."""
        membership = self._buffer.membership
        if membership is None or not membership.positions.commits_itself:
            return None
        now = self._session.cluster.now()
        if now - self._delivered_at.setdefault(info.name, now) >= ACK_WAIT_S:
            return None
        in_use = membership.positions.in_use().items()
        return next((p for p, handled in in_use if handled.position < ends.get(p, 0)), None)

    def _wait(self, info: TopicInfo, boundary: Boundary, unfinished: TopicPartition) -> None:
        membership = self._buffer.membership
        if membership is None:
            return
        self._tasks.once(info.name, partial(self._poll, membership.group, info, boundary))
        now = self._session.cluster.now()
        is_long = now - self._waiting_since.setdefault(info.name, now) >= WARN_AFTER_S
        if is_long and not self._buffer.reader().reads(unfinished):
            self._warning.warn(
                "waits",
                f"{info.name} has grown, and its newer messages wait until group {membership.group}"
                f" has committed {unfinished} up to offset {boundary[unfinished.partition]}."
                " `aegis explain group` names the member. With ordered=False, nothing waits.",
            )

    async def _poll(self, group: str, info: TopicInfo, boundary: Boundary) -> None:
        """Learn the group's positions once, and have the reader call `advance` again."""
        fetcher = self._buffer.reader()
        logs = {
            partition: info.partitions[number].log_id
            for number, end in enumerate(boundary)
            if not fetcher.reads(partition := TopicPartition(info.name, number))
            and self._position_elsewhere(info, partition) < end
        }
        try:
            cluster = self._session.cluster
            deadline = cluster.now() + ASK_S
            stored = await positions_of(cluster, group, logs, deadline) if logs else {}
        except AegisError:
            stored = {}  # the membership reports a coordinator that stays away
        self._committed |= {logs[p]: position.offset for p, position in stored.items()}
        if not logs or any(self._position_elsewhere(info, p) < boundary[p.partition] for p in logs):
            await asyncio.sleep(POLL_S)
        fetcher.wake()
