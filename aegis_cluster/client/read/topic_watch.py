"""The topics of a subscription, by name or pattern, and the search for new ones.

Only a subscriber without a group searches; a group's coordinator does that for its members. Either
way a pattern matches the topics that the user may read.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.changes import ChangeCursor
from aegis_cluster.basics.concurrency.tasks import Tasks, map_concurrently, report_failure_of
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.client.message import Offset, offset_in
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.latest import LatestOffsets
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError, Misuse, TopicNotFound
from aegis_cluster.ids import is_chaos_topic, is_internal_topic
from aegis_cluster.limits import TOPIC_PATTERN_CHARS_MAX
from aegis_cluster.wire.protocol import Isolation

if TYPE_CHECKING:
    from aegis_cluster.client.read.subscribe_config import SubscribeConfig
    from aegis_cluster.client.session import Session
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.records import FoundOffsets

DISCOVER_S: Final = 1.0
"""Seconds between two searches for new topics, for a subscription to a pattern."""
GROWTH_S: Final = 3.0
"""Seconds between two searches for new partitions, for any other subscription."""
_WILDCARDS: Final = frozenset("*?[")

log = logging.getLogger(__name__)


class TopicWatch:
    """Gives a fetcher the partitions of some topics, also those that are made later."""

    def __init__(
        self, session: Session, topics: Sequence[str], config: SubscribeConfig, timeout: float
    ) -> None:
        for name in topics:
            if len(name) > TOPIC_PATTERN_CHARS_MAX:
                raise Misuse(f"{name[:40]!r}… has more than {TOPIC_PATTERN_CHARS_MAX} characters.")
        self.names = [name for name in topics if _WILDCARDS.isdisjoint(name)]
        self._patterns = [name for name in topics if not _WILDCARDS.isdisjoint(name)]
        self.all = (*self.names, *self._patterns)
        self.only = self.names[0] if len(self.names) == len(self.all) == 1 else None
        """The topic of a subscription to just one."""
        self._session = session
        self._config = config
        self._timeout = timeout
        self._tasks = Tasks()
        self._has_grown = asyncio.Event()
        self._follower = ChangeCursor()  # a cursor in the list of changed topics
        self._matched: set[str] = set()
        self._denied: set[str] = set()
        """The matching topics that ACLs leave out."""
        self._stopped_at: dict[str, tuple[int | None, dict[int, int]]] = {}
        """The identity and the positions of those that were read before."""
        self.latest = LatestOffsets(session, timeout, partial(self.offset_of, Offset.LATEST))
        if config.first == Offset.LATEST:
            self.latest.look_up(self._existing, self._includes)

    def _includes(self, name: str) -> bool:
        return name in self.names or any(fnmatchcase(name, it) for it in self._patterns)

    async def _existing(self, deadline: float) -> list[TopicInfo]:
        cluster = self._session.cluster
        if self._patterns:
            await cluster.refresh(None, deadline)
        else:
            await cluster.look_up(self.names, deadline)
        known = cluster.metadata.topics
        named = {name: known[name] for name in self.names if name in known}
        return list((named | self._matching()).values())

    async def open(self, named: dict[str, TopicInfo], deadline: float) -> Fetcher:
        """A fetcher at the start of these topics, and of those that match a pattern."""
        cluster = self._session.cluster
        start = self._config.first
        if self._patterns:
            await cluster.refresh(None, deadline)
        infos = (named | self._matching()).values()
        starts = await map_concurrently(
            lambda info: self._positions_of(info, start, deadline), infos
        )
        fetcher = Fetcher(
            cluster,
            required=self.names,
            isolation=self._config.sees,
            keeps_order=self._config.ordered,
        )
        fetcher.on_growth = self._has_grown.set
        for info, positions in zip(infos, starts, strict=True):
            fetcher.add(info, positions, skip_before_ms=start.time_ms)
        return fetcher

    def watch(self, fetcher: Fetcher | None) -> None:
        """Look for new topics.

        fetcher: None for a member of a group, which is only warned of denied topics.
        """
        if fetcher is not None or (self._patterns and self._session.cluster.metadata.user):
            self._matching()
            looking = self._tasks.start(self._discover(fetcher))
            if fetcher is not None:
                report_failure_of(looking, fetcher.broke_down)

    async def close(self) -> None:
        await self.latest.early.close()
        await self._tasks.close()

    def offset_of(self, start: Offset, offsets: FoundOffsets) -> int:
        """The offset of a start in a partition. With `read_committed`, `LATEST` is before an open
        transaction, whose messages are either all read or all skipped."""
        sees_all = self._config.sees is Isolation.UNCOMMITTED
        end = offsets.high_watermark if sees_all else offsets.last_stable_offset
        return offset_in(offsets, start, end)

    def _matching(self) -> dict[str, TopicInfo]:
        """Known topics whose names match one of the patterns, and which the user may read."""
        if not self._patterns:
            return {}
        metadata = self._session.cluster.metadata
        topics = metadata.topics
        changed = self._follower.take(metadata.changes)
        hidden = (self._matched | self._denied) & metadata.hidden.keys()
        for name in [*self._matched, *topics] if changed is None else changed:
            is_wanted = name in topics and not (is_internal_topic(name) or is_chaos_topic(name))
            if is_wanted and any(fnmatchcase(name, pattern) for pattern in self._patterns):
                self._matched.add(name)
            else:
                self._matched.discard(name)
        denied = (hidden | (self._matched & metadata.unreadable)).difference(self.names)
        if new := sorted(denied - self._denied):
            log.warning(
                "The subscription to %s leaves out %s, which user %r has no permission to read.",
                ", ".join(self._patterns), ", ".join(new), metadata.user,
            )  # fmt: skip
        self._denied = denied
        return {name: topics[name] for name in sorted(self._matched - denied) if name in topics}

    async def _positions_of(
        self, info: TopicInfo, start: Offset, deadline: float
    ) -> dict[int, int]:
        if start == Offset.LATEST:
            return await self.latest.of(info, deadline)
        by_number = await list_offsets(
            self._session.cluster, info.name, deadline, time_ms=start.time_ms
        )
        return {
            partition: self.offset_of(start, offsets)
            for partition, offsets in by_number.items()
            if partition < len(info.partitions)  # `info` may be older
        }

    async def _discover(self, fetcher: Fetcher | None) -> None:
        """Search for new topics and partitions, and read them from their beginning."""
        while True:
            await is_set_within(self._has_grown, DISCOVER_S if self._patterns else GROWTH_S)
            self._has_grown.clear()
            try:
                await self._discover_topics(fetcher)
            except AegisError:
                continue  # no node answers

    async def _discover_topics(self, fetcher: Fetcher | None) -> None:
        cluster = self._session.cluster
        deadline = cluster.deadline(self._timeout)
        await cluster.catch_up(None if self._patterns else self.names, deadline)
        known = cluster.metadata.topics
        followed = {name: known[name] for name in self.names if name in known} | self._matching()
        if fetcher is None:
            return
        for name in filter(fetcher.partitions_of, sorted(self._denied)):
            read = {p.partition: at for p, at in fetcher.positions.items() if p.topic == name}
            self._stopped_at[name] = fetcher.log_id_of(name), read
            fetcher.remove(name)
        for name, info in followed.items():
            log_id = fetcher.log_id_of(name)
            is_same = log_id == info.identity
            if is_same and len(info.partitions) == fetcher.partitions_of(name):
                continue
            if not is_same and name in self.names:
                continue  # the topic was deleted; the fetcher raises an error for it
            try:
                positions = await self._positions_of(info, Offset.EARLIEST, deadline)
            except TopicNotFound:
                continue
            if is_same:
                count = fetcher.partitions_of(name)
                positions = {number: at for number, at in positions.items() if number >= count}
            elif log_id is not None:
                fetcher.remove(name)
            identity, read = self._stopped_at.pop(name, (None, {}))
            fetcher.add(info, positions | read if identity == info.identity else positions)
