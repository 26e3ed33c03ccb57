"""Caches each topic's limits for writes (sizes, keys, timestamps), and follows their changes.

The idea: one request always waits at the own node for the next change of the metadata. After a
change of a topic, the next write to it waits for its settings. All other writes ask nobody.

The rule it protects: a changed setting reaches running producers as soon as their node knows it.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.admin.topic_settings import write_rules
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.wire.topic_rules import is_topic_name

if TYPE_CHECKING:
    from aegis_cluster.kafka.admin.topic_settings import WriteRules
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.descriptions import TopicInfo

WATCH_S: Final = 30.0
AGAIN: Final = Backoff(0.1, 0.5)
"""The pauses after the own node has not answered."""


class TopicRules:
    """The rules of the topics that were written to since they have last changed."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._metadata = gateway.cluster.metadata
        self._index = -1
        self._follower = ChangeCursor()  # a cursor in the list of changed topics
        self._rules: dict[str, WriteRules] = {}
        self.refusals = RepeatedWarning(logging.getLogger(__name__))

    def _are_current(self, partitions: Sequence[tuple[str, int]]) -> bool:
        """Whether `renew` has nothing to do for the topics of these partitions."""
        is_new = self._index == self._metadata.index
        return is_new and all(topic in self._rules for topic, _ in partitions)

    async def renew(self, partitions: Sequence[tuple[str, int]]) -> None:
        """Ask for the settings of these topics. If no node answers, the last known ones count."""
        names = sorted(filter(is_topic_name, {topic for topic, _ in partitions}))
        if not names or self._are_current(partitions):
            return
        self._gateway.tasks.once(self, self._watch)
        with contextlib.suppress(AegisError):
            topics = await self._gateway.state(LeaderCache).topics(names)
            self._drop_changed()
            self._rules |= {info.name: write_rules(info.settings) for info in topics}

    def _drop_changed(self) -> None:
        metadata = self._metadata
        if self._index == metadata.index:
            return
        self._index = metadata.index
        changed = self._follower.take(metadata.changes)
        if changed is None or metadata.current_at != metadata.index:
            self._rules = {}
        for name in changed or ():
            self._rules.pop(name, None)

    def of(self, topic: TopicInfo) -> WriteRules:
        return self._rules.get(topic.name) or write_rules(topic.settings)

    async def _watch(self) -> None:
        cluster = self._gateway.cluster
        metadata = self._metadata
        brokers = self._gateway.brokers
        brokers.watch()  # it learns of a new release, which a node notes without a new index
        pauses = RetryDelays(AGAIN)
        while True:
            request = metadata.request([], leaders=False)
            deadline = cluster.now() + WATCH_S
            request.least_index += 1
            try:
                metadata.merge(await cluster.ask(brokers.endpoint, request, deadline), [])
                self._drop_changed()
            except AegisError:
                if cluster.now() < deadline - WATCH_S / 2:  # otherwise there was just no change
                    await pauses.wait()
