"""The age of the first record that a consumer has not read.

The idea: a leader reports the age of any offset by its own clock, so neither a producer's
timestamps nor this machine's clock matter. Each collection of metrics asks a limited number of
times, keeps the answers, and estimates the rest from the end offsets that it has seen.
"""

from __future__ import annotations

import time
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import AegisError
from aegis_cluster.monitoring.append_times import AppendTimes
from aegis_cluster.wire import fingerprint
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import FoundHistory, ListOffsets

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import StatusSnapshot
    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import LogId, TopicPartition

LOOKUPS_MAX = 256
"""The most offsets whose age one collection asks for."""
HOPS_MAX: Final = 8
"""The most markers and aborted batches that one lookup passes."""
YOUNG_MS: Final = 5_000
"""An estimate below this is good enough."""


class Age(NamedTuple):
    """How old a record is.

    offset: that of the record.
    is_lower_bound: it may be much older.
    """

    seconds: float
    offset: int
    is_lower_bound: bool = False


class Ages:
    """The ages that one watcher knows."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ends: defaultdict[LogId, AppendTimes] = defaultdict(AppendTimes)
        self._found: dict[tuple[LogId, int], tuple[int, int]] = {}
        """By position, the next record's offset and time. Times are those of the event loop."""
        self._earlier = self._found
        self._lookups = 0
        self._ahead_ms = 0

    def time_ms(self) -> int:
        """The time of day by the nodes' clocks, as far as they have shown it."""
        return time.time_ns() // 1_000_000 + self._ahead_ms

    def begin(self, snapshot: StatusSnapshot) -> None:
        """Begin a collection."""
        now_ms = self._now_ms()
        rows = [row for rows in snapshot.topics.values() for row in rows]
        for row in rows:
            if bounds := row.bounds:
                self._ends[row.log].note(bounds.end, now_ms)
        for log in self._ends.keys() - {row.log for row in rows}:
            del self._ends[log]
        self._earlier = self._found
        self._found = {}
        self._lookups = 0

    async def of(
        self, snapshot: StatusSnapshot, at: TopicPartition, position: int, deadline: float
    ) -> Age:
        """The age at a position in a partition that has a leader."""
        row = snapshot.topics[at.topic][at.partition]
        assert row.bounds is not None
        position = min(max(position, row.bounds.start), row.bounds.end - 1)
        key = (row.log, position)
        ends = self._ends[row.log]
        now_ms = self._now_ms()
        found = self._found.get(key) or self._earlier.get(key)
        estimate = ends.appended(position)
        is_young = estimate is not None and now_ms - estimate < YOUNG_MS
        may_ask = self._lookups < LOOKUPS_MAX and self._session.cluster.now() < deadline
        if found is None and may_ask and not is_young:
            self._lookups += 1
            with suppress(AegisError):
                found = await self._look_up(at, range(position, row.bounds.end), deadline)
        if found is not None:
            self._found[key] = found
        offset, appended_ms = found or (position, ends.first_ms if estimate is None else estimate)
        is_lower_bound = found is None and estimate is None
        return Age(max(0, self._now_ms() - appended_ms) / 1000, offset, is_lower_bound)

    async def _look_up(
        self, at: TopicPartition, offsets: range, deadline: float
    ) -> tuple[int, int] | None:
        cluster = self._session.cluster
        offset = offsets.start
        info = cluster.metadata.topic(at.topic)
        for hop in range(HOPS_MAX, -1, -1):
            if (leader := cluster.metadata.address_of(info, at.partition)) is None:
                break
            request = ListOffsets([info.partitions[at.partition].log_id], None, offset + 1)
            reply = await cluster.ask(leader.endpoint, request, deadline)
            found = read_result(FoundHistory, reply.results[0])
            if not found.fingerprint:
                break
            if hop and found.unread_end in offsets[1:]:
                offset = found.unread_end
                continue
            time_ms = fingerprint.time_of(found.fingerprint)
            if found.age_ms is not None:
                self._ahead_ms += time_ms + found.age_ms - self.time_ms()
            return offset, self._now_ms() - (self.time_ms() - time_ms)
        return None

    def _now_ms(self) -> int:
        return round(1000 * self._session.cluster.now())
