"""The topics that one request of an administrator names, which are looked up and changed together.

The idea: the controller decides on changes without waiting for earlier ones. So all of a request
are sent at once, and there is one metadata lookup before them, and one wait after them.

The rule it protects: a change is confirmed only when every node that answers knows it, because the
client's next request may go to any of them. New partitions have their leaders by then, unless the
client would give up first.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster import limits
from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.read.offsets import offsets_of_topics
from aegis_cluster.errors import AegisError, TopicNotFound
from aegis_cluster.kafka.errors import ErrorCode, Refusal
from aegis_cluster.kafka.leaders import METADATA_TIMEOUT_S, LeaderCache
from aegis_cluster.kafka.offsets_topic import (
    OFFSETS_TOPIC,
    native_topic_names,
    read_only,
    visible_topics,
)
from aegis_cluster.wire.descriptions import settings_to_fields
from aegis_cluster.wire.messages.records import AlterTopic

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Gateway
    from aegis_cluster.wire.descriptions import TopicInfo, TopicSettings

T = TypeVar("T")
Item = TypeVar("Item")

CHANGES_AT_ONCE: Final = 1_000
LEADERS_S: Final = 10.0
"""The longest wait for the leaders of new partitions. Usually it takes milliseconds."""
ANSWER_S: Final = 1.0
"""The wait for what follows a change ends so long before the client's time does."""


class NamedTopics:
    """The topics of one request. Call `refresh` first, and make changes within `each`."""

    def __init__(self, gateway: Gateway, names: Iterable[str], timeout_ms: int = 0) -> None:
        self._gateway = gateway
        self._cluster = gateway.cluster
        self._times = Counter(names)
        # Some clients ask not to wait at all, and still expect the change to be made.
        wait_s = max(METADATA_TIMEOUT_S, min(timeout_ms, limits.REQUEST_WAIT_MS_MAX) / 1_000)
        self.deadline = self._cluster.deadline_in(wait_s)
        self._infos: dict[str, TopicInfo] = {}
        self._failure: AegisError | None = None
        self._changed: list[str] = []
        self._grown: list[str] = []
        self._index = 0

    async def refresh(self) -> None:
        """Find the topics as they are now. If no node answers, `find` says so for each."""
        if names := native_topic_names(self._times):
            try:
                topics = await self._gateway.state(LeaderCache).topics(names)
                self._infos = {info.name: info for info in visible_topics(topics)}
            except AegisError as error:
                self._failure = error

    def find(self, name: str) -> TopicInfo | None:
        """Return a topic, or None if there is none. Raises `Unavailable`."""
        if self._failure is not None:
            raise self._failure.with_traceback(None)
        return self._infos.get(name)

    def is_missing(self, name: str) -> bool:
        """Whether a node has said that there is no such topic."""
        return self._failure is None and name not in self._infos

    def existing(self, name: str) -> TopicInfo:
        """Return a topic. Raises `TopicNotFound`, `Unavailable`."""
        info = self.find(name)
        if info is None:
            raise TopicNotFound(f"There is no topic {name[:300]!r}.", topic=name)
        return info

    def changeable(self, name: str) -> TopicInfo:
        """Return a user's topic. Raises `InvalidTopic`, and what `existing` does."""
        if name == OFFSETS_TOPIC:
            raise read_only()
        return self.existing(name)

    def require_once(self, name: str) -> None:
        """Raise `Refusal` if the request has several changes of a topic, as Kafka does."""
        if self._times[name] > 1:
            raise Refusal(ErrorCode.INVALID_REQUEST, "The request names this topic twice.")

    # ---- changes; each raises the controller's refusal

    async def each(self, work: Callable[[Item], Awaitable[T]], items: Collection[Item]) -> list[T]:
        """Do the work of all items together, and confirm the changes that it has made."""
        if len(items) > 1 and self._failure is None:
            with contextlib.suppress(AegisError):  # or each change would look for it
                await self._cluster.controller_endpoint(self.deadline)
        results = await map_concurrently(work, items, CHANGES_AT_ONCE)
        await self._confirm()
        return results

    async def create(
        self, name: str, partitions: int, replicas: int | None, settings: TopicSettings
    ) -> None:
        fields = settings_to_fields(settings)
        index = await self._cluster.request_creation(
            name, partitions, replicas, fields, self.deadline
        )
        self._note(name, index, has_grown=True)

    async def alter(
        self, name: str, partitions: int | None, changes: dict[str, Any], *, must_keep: bool = False
    ) -> None:
        # With `must_keep`, the controller refuses a change that shortens retention.
        request = AlterTopic(name, partitions, changes, None, must_keep)
        done = await self._cluster.ask_controller(request, self.deadline)
        self._note(name, done.index, has_grown=partitions is not None)

    async def delete(self, name: str) -> None:
        self._note(name, await self._cluster.request_deletion(name, self.deadline), has_grown=False)

    def _note(self, name: str, index: int, *, has_grown: bool) -> None:
        self._index = max(self._index, index)
        self._changed.append(name)
        if has_grown:
            self._grown.append(name)

    async def _confirm(self) -> None:
        """Wait until this gateway and all nodes know the changes, and new partitions serve, because
        some clients do not repeat a refused request."""
        if not self._changed:
            return
        cluster = self._cluster
        await cluster.await_metadata(
            self._changed, max(self.deadline, cluster.now() + ANSWER_S), self._index
        )
        until = self.deadline - ANSWER_S
        await cluster.await_propagation(
            cluster.metadata.index, max(until, cluster.now() + ANSWER_S / 4)
        )
        if self._grown:
            with contextlib.suppress(AegisError):  # the changes are made all the same
                await offsets_of_topics(cluster, self._grown, min(until, cluster.now() + LEADERS_S))
