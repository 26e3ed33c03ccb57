"""Calls to a persistent subscription's coordinator, the leader of its `__subscriptions` partition.

Every call may be repeated: polls and acknowledgements have numbers, a report has its first offset,
and dead letters are settled by a transaction.
"""

from __future__ import annotations

import logging
import os
import socket
import struct
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar

from msgspec.structs import replace

from aegis_cluster.client.connection.coordinators import (
    COORDINATOR_REPLY_S,
    ask_coordinator,
    internal_topic,
)
from aegis_cluster.errors import SubscriptionNotFound, Unavailable
from aegis_cluster.ids import SUBSCRIPTIONS_TOPIC, LogId, TopicPartition
from aegis_cluster.wire.messages.base import Message
from aegis_cluster.wire.messages.subscription_admin import (
    DescribeSubscription,
    DismissParked,
    ListParked,
    Parked,
    ReplayParked,
)
from aegis_cluster.wire.messages.subscriptions import (
    NO_KEY,
    OpenReply,
    OpenSubscription,
    QueueSettings,
    StartOffset,
    SubscriptionRequest,
)
from aegis_cluster.wire.partitioner import key_hash
from aegis_cluster.wire.task_header import KEY_DIGEST_BYTES, key_digest

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.link import Link

R = TypeVar("R", bound=Message)
ConsumerKey = tuple[str, str, str, str]
"""The first fields of a consumer's requests: topic, subscription, its token, and the consumer."""

PARKED_ROWS: Final = 1_000
"""The largest number of parked messages in one reply."""
REPLAYED_ROWS: Final = 10_000

logger = logging.getLogger(__name__)


class SubscriptionCalls:
    """Sends requests to the coordinator of one subscription."""

    def __init__(self, cluster: ClusterClient, topic: str, name: str) -> None:
        self.cluster = cluster
        self.topic = topic
        self.name = name
        self.key = topic, name
        """The first fields of every request."""
        self.handler = ""
        """Names the handler that this consumer runs, if it is a worker."""
        self.is_observer = False
        """Whether this consumer leaves the topic's tasks to another queue."""

    @cached_property
    def client(self) -> str:
        """The name of this process in descriptions."""
        return f"{socket.gethostname()}:{os.getpid()}"[:255]

    async def ask(
        self,
        request: SubscriptionRequest[R],
        deadline: float,
        *,
        ask_s: float = COORDINATOR_REPLY_S,
        parts: Sequence[bytes] = (),
    ) -> R:
        """Send a request and return its reply; see `ask_coordinator`."""
        missing = None
        if request.is_read:
            missing = SubscriptionNotFound(
                f"Topic {self.topic!r} has no subscription {self.name!r}.",
                topic=self.topic,
                subscription=self.name,
            )
        return await ask_coordinator(
            self.cluster, request, deadline, ask_s=ask_s, missing=missing, parts=parts
        )

    async def ask_once(self, request: SubscriptionRequest[R], deadline: float) -> R:
        """Send a request to the known coordinator, without repeating it after a failure."""
        if (endpoint := self._endpoint()) is None:
            raise Unavailable("The subscription's coordinator is not known.")
        return await self.cluster.ask(endpoint, request, deadline)

    @property
    def connection(self) -> object:
        """Identifies the present connection to the coordinator; None while there is none."""
        link = self._link()
        return link.hello if link is not None and link.is_ready else None

    @property
    def unreachable_hint(self) -> str:
        """A sentence that names the unreachable nodes, for errors."""
        return self.cluster.unreachable_hint()

    def send_one_way(self, request: SubscriptionRequest[Any]) -> None:
        """Send a request that needs no reply, before this returns, if there is a connection."""
        link = self._link()
        if link is not None:
            deadline = self.cluster.now() + COORDINATOR_REPLY_S
            with suppress(Unavailable):
                link.begin(request.api, request, deadline=deadline, done=lambda _: None)

    def _link(self) -> Link | None:
        endpoint = self._endpoint()
        return None if endpoint is None else self.cluster.link(endpoint)

    def _endpoint(self) -> str | None:
        info = self.cluster.metadata.topics.get(SUBSCRIPTIONS_TOPIC)
        if info is None:
            return None
        address = self.cluster.metadata.address_of(info, self._number(len(info.partitions)))
        return None if address is None else address.control

    def _number(self, partitions: int) -> int:
        return DescribeSubscription(*self.key).partition_of(partitions)

    async def home(self, deadline: float) -> TopicPartition:
        """The partition that holds the subscription. Raises `RequestTimeout`."""
        info = await internal_topic(self.cluster, deadline, SUBSCRIPTIONS_TOPIC)
        return TopicPartition(SUBSCRIPTIONS_TOPIC, self._number(len(info.partitions)))

    async def open(
        self,
        mode: Literal["look", "have"],
        deadline: float,
        rules: QueueSettings | None = None,
        starts: tuple[StartOffset, ...] = (),
        definition: str = "",
        *,
        resumes: bool = False,
        token: str = "",
    ) -> OpenReply:
        """Get the subscription.

        mode: `"look"`, which only reads it; `"have"`, which creates it at `starts` if it does not
            exist. Only `"look"` raises `SubscriptionNotFound`.
        """
        token = (token or uuid.uuid4().hex) if mode == "have" else ""
        request = OpenSubscription(*self.key, mode, token, rules, starts, given=False)
        if definition:
            request = replace(request, changed=(), definition=definition, resumes=resumes)
        return await self.ask(request, deadline)

    async def update(
        self,
        before: OpenReply,
        wanted: QueueSettings,
        names: Sequence[str],
        deadline: float,
        definition: str = "",
    ) -> OpenReply:
        """Change the named rules."""
        rules = replace(before.rules, **{name: getattr(wanted, name) for name in names})
        request = OpenSubscription(
            *self.key, "update", "", rules, (), True, tuple(names), definition
        )
        return await self.ask(request, deadline)

    async def set_paused(self, deadline: float, *, is_paused: bool) -> None:
        """Pause or resume the subscription. Raises `SubscriptionNotFound`."""
        opened = await self.open("look", deadline)
        await self.update(opened, replace(opened.rules, paused=is_paused), ["paused"], deadline)

    async def parked(
        self, after: tuple[int, int], count: int, deadline: float
    ) -> tuple[Parked, ...]:
        """The next parked messages after a log and offset, sorted by these. Raises
        `SubscriptionNotFound`."""
        log, offset = after
        request = ListParked(*self.key, LogId(log), offset, count)
        return (await self.ask(request, deadline)).messages

    async def all_parked(self, deadline: float, *, unwritten: bool) -> list[Parked]:
        """All parked messages, or all whose dead letters no consumer has written yet."""
        rows: list[Parked] = []
        while True:
            after = (rows[-1].log, rows[-1].offset) if rows else (LogId(0), -1)
            reply = await self.ask(ListParked(*self.key, *after, PARKED_ROWS, unwritten), deadline)
            if reply.are_unwritten != unwritten or not reply.messages:
                return rows
            rows += reply.messages

    async def replay(
        self,
        messages: Iterable[tuple[int, int]] | None,
        deadline: float,
        *,
        dismisses: bool = False,
    ) -> int:
        """Have parked messages delivered again, or dropped. Returns their number.

        messages: their logs and offsets; None: all.
        """
        kind = DismissParked if dismisses else ReplayParked
        if messages is None:
            return (await self.ask(kind(*self.key, None), deadline)).count
        rows = tuple(StartOffset(LogId(log), offset) for log, offset in messages)
        count = 0
        for at in range(0, len(rows), REPLAYED_ROWS):
            part = kind(*self.key, rows[at : at + REPLAYED_ROWS])
            count += (await self.ask(part, deadline)).count
        return count


def pack_keys(keys: Iterable[bytes | None]) -> bytes:
    """Encode a hash of each key for a report."""
    hashes = [NO_KEY if key is None else key_hash(key) for key in keys]
    return struct.pack(f"<{len(hashes)}I", *hashes)


def pack_digests(keys: Sequence[bytes | None]) -> bytes:
    """Encode a digest of each key for a report."""
    digests = {
        key: bytes(KEY_DIGEST_BYTES) if key is None else key_digest(key) for key in set(keys)
    }
    return b"".join([digests[key] for key in keys])
