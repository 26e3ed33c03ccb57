"""Tracks the event time of one task.

The event-time watermark is the largest event time seen in the partition. If the partition belongs
to a repartition topic, the watermark is the smallest one of all tasks that write to it. These tasks
write their watermarks between their records. `Task.follow` moves the watermark of a partition that
is idle while others continue.

One record that is dated tomorrow must not make all others late. So a record moves the watermark
only if its time is at most `max_ahead_ms` after the moment at which the cluster stored it. That
moment comes from the leader's clock, so a replay gives the same results. Because the next leader's
clock may be slow, it never decreases within a partition.
"""

from __future__ import annotations

from collections.abc import Iterable

from aegis_cluster.stream.stores.state import NEVER, NO_TIME


class TaskTime:
    """The watermark of a task, and its limit."""

    def __init__(self, writers: Iterable[str], max_ahead_ms: int | None, *, by_clock: bool) -> None:
        self.watermark = NO_TIME
        self.max_plausible = NEVER
        """The limit of event time. Later times are ignored, since they come from a wrong clock."""
        self.stored_ms = 0
        """The latest moment at which the cluster stored a record of the partition."""
        self.writers = dict.fromkeys(writers, NO_TIME)
        """The watermarks of the tasks that write to this repartition topic, by name."""
        self._topics = {writer.rpartition("/")[0] for writer in self.writers}
        self._max_ahead_ms = max_ahead_ms
        self.by_clock = by_clock

    def bound(self, now_ms: int, stored_ms: int) -> bool:
        """Limit event time by the present. Returns whether the watermark was reset: one beyond the
        limit comes from a wrongly dated record that was read without a limit."""
        if self._max_ahead_ms is None:
            return False
        present_ms = now_ms if self.by_clock else max(stored_ms, self.stored_ms)
        self.max_plausible = present_ms + self._max_ahead_ms
        self.writers |= {
            name: NO_TIME for name, mark in self.writers.items() if mark > self.max_plausible
        }
        if is_beyond := self.watermark > self.max_plausible:
            self.watermark = min(self.writers.values(), default=NO_TIME)
        return is_beyond

    def follow(self, watermark: int) -> None:
        """Take the watermark of another partition, whose record was stored then or later."""
        self.watermark = watermark
        if self._max_ahead_ms is not None:
            self.stored_ms = max(self.stored_ms, watermark - self._max_ahead_ms)

    def note(self, writer: str, mark: int) -> None:
        """Note the watermark of a writer."""
        if self.writers.get(writer, NO_TIME) < mark <= self.max_plausible and self.is_writer(
            writer
        ):
            self.writers[writer] = mark
            self.watermark = max(self.watermark, min(self.writers.values()))

    def level_writers(self) -> None:
        """Give each writer the latest watermark of its topic, whose partitions have all ended."""
        latest = {
            name.rpartition("/")[0]: self.writers[name]
            for name in sorted(self.writers, key=self.writers.__getitem__)
        }
        for name in [*self.writers]:
            self.note(name, latest[name.rpartition("/")[0]])

    def forget(self, writer: str) -> None:
        """Wait no longer for a writer."""
        self.writers.pop(writer, None)
        self.watermark = max(self.watermark, min(self.writers.values()))

    def is_writer(self, writer: str) -> bool:
        """Whether a task writes to this topic in the current topology. A task that no longer does
        would hold event time back for ever. New partitions of a source are not in `writers` yet."""
        return writer.rpartition("/")[0] in self._topics
