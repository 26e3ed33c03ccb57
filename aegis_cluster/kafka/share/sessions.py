"""Share sessions: the partitions that one member reads at this gateway, and what it holds there.

A session ends when its member closes it or its connection. Others then get its records at once.

A group keeps its delivery state in one queue for each topic, which a member consumes through a
`ShareConsumer` (a holder). A queue's token is its id, and begins with `GATEWAY_PREFIX` if a Kafka
client has created it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from aegis_cluster.errors import AegisError, SubscriptionNotFound, TopicNotFound
from aegis_cluster.kafka.errors import ErrorCode, Refusal, fetch_code_of
from aegis_cluster.kafka.groups.membership import client_of
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.records.reading import ConsumerReads
from aegis_cluster.kafka.share import queues
from aegis_cluster.kafka.share.holder import ShareConsumer, SharedQueue
from aegis_cluster.kafka.share.settings import rules_with
from aegis_cluster.kafka.topic_ids import TopicNames, topic_id
from aegis_cluster.limits import KAFKA_SHARE_SESSIONS_MAX
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.wire.messages.subscriptions import GATEWAY_PREFIX

if TYPE_CHECKING:
    from aegis_cluster.kafka.gateway import Caller, Gateway
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.kafka.security.access import Access
    from aegis_cluster.wire.descriptions import TopicInfo

Partition = tuple[bytes, int]
"""The id of a topic, and a number."""

OPEN_EPOCH: Final = 0
CLOSE_EPOCH: Final = -1
"""The epochs with which a request opens or closes a session."""
EPOCH_MAX: Final = 2**31 - 1
CONFIGS_S: Final = 2.0
"""A session asks for its group's configs this often, and whenever an answer depends on them."""
ALIVE_S: Final = 3.0
"""A member sends nothing while it works on records, so the gateway sends a keepalive this often."""


class ShareSession:
    """A share session.

    epoch: that of the next request.
    requests: counts them.
    busy: held by one at a time.
    partitions: each with the code that the member got last; None: it got nothing yet.
    access: that of the request which holds `busy`.
    """

    access: Access

    def __init__(self, gateway: Gateway, group: str, member: str, caller: Caller) -> None:
        self.gateway = gateway
        self.group = group
        self.member = member
        self.caller = caller
        self.epoch = OPEN_EPOCH
        self.requests = 0
        self.busy = asyncio.Lock()
        self.partitions: dict[Partition, ErrorCode | None] = {}
        self.holders: dict[bytes, ShareConsumer] = {}
        self.reading = ConsumerReads(gateway, caller.connection, 0)
        self.configs: dict[str, str] = {}
        self._configs_until = 0.0

    @property
    def lock_ms(self) -> int:
        """The shortest lock of its queues."""
        rules = [holder.queue.opened.rules for holder in self.holders.values()]
        return min(each.ack_timeout_ms for each in rules or [rules_with(self.configs)])

    def renew_configs(self) -> None:
        now = self.gateway.cluster.now()
        if self.holders and now >= self._configs_until:
            self._configs_until = now + CONFIGS_S
            self.gateway.tasks.once(self, self._refresh_in_background)

    async def _refresh_in_background(self) -> None:
        with contextlib.suppress(AegisError):
            await self.current_configs()

    async def current_configs(self) -> dict[str, str]:
        """Return the configs with every change that is acknowledged. Raises `AegisError`."""
        self.configs = await queues.configs_of(self.gateway, self.group)
        return self.configs

    async def routes(self, partitions: Sequence[Partition]) -> dict[Partition, Route | ErrorCode]:
        """Return where each partition is read, or else its code."""
        ids = list(dict.fromkeys(topic for topic, _ in partitions))
        try:
            names = await self.gateway.state(TopicNames).of(self.caller.connection, ids)
        except AegisError as error:
            return dict.fromkeys(partitions, fetch_code_of(error))
        refused = self.access.refused(Kind.TOPIC, names.values())
        allowed = {at for at, name in names.items() if name not in refused and self._has_queue(at)}
        known = [(topic, number) for topic, number in partitions if topic in allowed]
        routes = await self.gateway.state(LeaderCache).routes([(names[t], at) for t, at in known])
        answers: dict[Partition, Route | ErrorCode] = {
            key: ErrorCode.TOPIC_AUTHORIZATION_FAILED
            for key in partitions
            if key[0] in names and key[0] not in allowed
        }
        for partition, route in zip(known, routes, strict=True):
            if isinstance(route, AegisError):
                answers[partition] = fetch_code_of(route)
            elif topic_id(route.topic) == partition[0]:
                answers[partition] = route
        return {key: answers.get(key, ErrorCode.UNKNOWN_TOPIC_ID) for key in partitions}

    def still_reads(self, info: TopicInfo) -> bool:
        """Whether the permissions with which a fetch has begun still hold."""
        resources = (Kind.GROUP, self.group), (Kind.TOPIC, info.name)
        is_allowed = all(self.access.has(Operation.READ, *resource) for resource in resources)
        return is_allowed and self._has_queue(topic_id(info))

    def _has_queue(self, topic: bytes) -> bool:
        """Whether the ACL holds that `queues.check_permission` has asked for."""
        holder = self.holders.get(topic)
        if holder is None or holder.queue.opened.token.startswith(GATEWAY_PREFIX):
            return True
        return self.access.has(Operation.READ, Kind.QUEUE, self.group)

    async def holder_of(self, info: TopicInfo) -> ShareConsumer:
        """Return the consumer of a topic's queue, which is created if the group follows the topic.
        Raises `AegisError`, `Refusal`."""
        holder = self.holders.get(topic_id(info))
        if holder is not None:
            return holder
        gateway = self.gateway
        group = self.group
        await queues.check_permission(gateway, self.access, Operation.READ, info.name, group)
        await self.current_configs()
        try:
            opened = await queues.configured(gateway, info.name, group, self.configs)
        except SubscriptionNotFound, TopicNotFound:
            if info.name not in await queues.topics_of(gateway, group):
                raise Refusal(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "Join the group.") from None
            opened = await queues.create(gateway, info, group, self.configs)
        known = gateway.state(ShareSessionCache).queues
        queue = known.setdefault(
            (info.name, group, opened.token), SharedQueue(info.name, group, opened)
        )
        holder = ShareConsumer(gateway, queue, self.member, str(client_of(self.caller)))
        return self.holders.setdefault(topic_id(info), holder)

    async def keep_alive(self) -> None:
        """Stay a consumer of the queues in which the member holds records."""
        while working := [holder for holder in self.holders.values() if holder.has_locks]:
            requests = self.requests
            await asyncio.sleep(ALIVE_S)
            async with self.busy:
                for holder in working:
                    if requests == self.requests and holder.has_locks:
                        with contextlib.suppress(AegisError):
                            await holder.keep_alive()

    async def end(self) -> None:
        async with self.busy:
            self.reading.close()
            for holder in self.holders.values():
                await holder.leave()


class ShareSessionCache:
    """The sessions of a gateway.

    lines: sessions that wait for the same partitions take turns, so that a new record wakes one.
    """

    def __init__(self, gateway: Gateway) -> None:
        self.queues: WeakValueDictionary[tuple[str, str, str], SharedQueue] = WeakValueDictionary()
        self.lines: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()
        self._gateway = gateway
        self._sessions: dict[tuple[str, str], ShareSession] = {}

    def count(self) -> int:
        return len(self._sessions)

    def open(self, group: str, member: str, caller: Caller) -> ShareSession:
        """Begin a session. A member keeps what it holds in its last one. Raises `Refusal`."""
        session = self._sessions.get((group, member))
        if caller.connection.is_closed:
            raise Refusal(ErrorCode.SHARE_SESSION_NOT_FOUND)
        if session is None:
            if len(self._sessions) >= KAFKA_SHARE_SESSIONS_MAX:
                why = f"This node has {KAFKA_SHARE_SESSIONS_MAX} share sessions, the limit."
                raise Refusal(ErrorCode.SHARE_SESSION_LIMIT_REACHED, why)
            session = self._sessions[group, member] = ShareSession(
                self._gateway, group, member, caller
            )
        session.caller.connection.on_close.pop(session, None)
        caller.connection.on_close[session] = partial(self._lose, session)
        session.caller = caller
        session.epoch = OPEN_EPOCH
        session.partitions = {}
        return self._advanced(session)

    def go_on(self, group: str, member: str, epoch: int) -> ShareSession:
        """Return the session of a later request. After `CLOSE_EPOCH`, `ShareSession.end` must
        follow. Raises `Refusal`."""
        session = self._sessions.get((group, member))
        if epoch != OPEN_EPOCH and session is None:
            raise Refusal(ErrorCode.SHARE_SESSION_NOT_FOUND, "Open another session.")
        if session is None or epoch not in (CLOSE_EPOCH, session.epoch):
            raise Refusal(ErrorCode.INVALID_SHARE_SESSION_EPOCH, "Open another session.")
        if epoch == CLOSE_EPOCH:
            self._remove(session)
        return self._advanced(session)

    def _advanced(self, session: ShareSession) -> ShareSession:
        session.epoch = session.epoch % EPOCH_MAX + 1
        session.requests += 1
        return session

    def _remove(self, session: ShareSession) -> None:
        del self._sessions[session.group, session.member]
        session.caller.connection.on_close.pop(session, None)
        session.partitions = {}
        session.requests += 1

    def _lose(self, session: ShareSession) -> None:
        self._remove(session)
        self._gateway.tasks.start(session.end())
