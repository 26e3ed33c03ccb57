"""Learns which topics the handlers of a group or a queue publish to, which no program declares."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

from aegis_cluster.limits import REPORT_NAMES_MAX, TOPIC_NAME_CHARS_MAX


class OutputTopics:
    """Gets the topics that this task, and those that it starts, publish to until `close`.

    on_topic: called once for each topic, in any thread.
    """

    def __init__(self, on_topic: Callable[[str], None]) -> None:
        self.on_topic = on_topic
        self.outer = _CURRENT.get()
        while self.outer is not None and self.outer.topics is None:
            self.outer = self.outer.outer
        self.topics: set[str] | None = set()
        self.use()

    def use(self) -> None:
        """Also get those of the calling thread, for a blocking `with`."""
        _CURRENT.set(self)

    def close(self) -> None:
        self.topics = None
        if _CURRENT.get() is self:
            _CURRENT.set(self.outer)


_CURRENT: Final[ContextVar[OutputTopics | None]] = ContextVar("outputs", default=None)


def record_output_topic(topic: object) -> None:
    """Notify the current `OutputTopics` of a topic that the program publishes to.

    topic: as a program has given it.
    """
    if (outputs := _CURRENT.get()) is None or (known := outputs.topics) is None:
        return
    if isinstance(topic, str) and topic not in known and len(known) < REPORT_NAMES_MAX:
        known.add(topic)
        if topic.isascii() and len(topic) <= TOPIC_NAME_CHARS_MAX:
            outputs.on_topic(topic)
