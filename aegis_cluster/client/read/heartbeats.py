"""The heartbeats of a group member: they report its partitions, and return its assignment.

They run in the background thread. One heartbeat is in flight at a time. The coordinator delays its
reply until the assignment changes, so the member gets a change at once. When the partitions of the
member change, it cancels the heartbeat in flight and sends a new one. Only the reply to the newest
heartbeat counts, so a late reply cannot assign a partition again that was given up.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.failure import caused_by
from aegis_cluster.basics.concurrency.tasks import background_tasks, report_failure_of
from aegis_cluster.basics.concurrency.waiting import is_set_within
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.client.connection.failures import is_node_reply, is_transient, more_informative
from aegis_cluster.client.connection.in_flight import stop_counting
from aegis_cluster.errors import (
    AegisError,
    MemberFenced,
    Misuse,
    NotLeader,
    OutcomeUnknown,
    Throttled,
)
from aegis_cluster.wire.messages.groups import (
    Assignment,
    GroupHeartbeat,
    LeaveGroup,
    numbers_by_topic,
    partitions_from,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.background import BackgroundThread
    from aegis_cluster.ids import TopicPartition

BEAT_SHARE: Final = 2 / 3
"""The longest duration of a heartbeat, as a share of the session timeout. The coordinator delays
its reply for up to half of the timeout."""
LEAVE_S: Final = 2.0

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """The settings of a group member.

    static: the name is fixed, so a restart keeps the assignment.
    next_log: above the ids of all Raft logs of its topics, so a coordinator can detect that its
        metadata lacks one.
    note: returns the text that a commit stores with its offsets.
    """

    group: str
    name: str
    static: bool
    topics: tuple[str, ...]
    session_timeout_ms: int
    next_log: int = 0
    note: Callable[[], str] = str


@dataclass(frozen=True, slots=True)
class Assigned:
    """The assignment of a member.

    epoch: the epoch to use in commits.
    session: the id under which the member has joined.
    logs: the id of the Raft log of the first partition of each assigned topic; a topic that was
        created again has another one.
    """

    session: str
    epoch: int
    version: int
    partitions: frozenset[TopicPartition]
    logs: Mapping[str, int] = field(default_factory=dict)


MembershipEvent = Assigned | AegisError
"""A new assignment or an error. After `MemberFenced` the member stops reading and joins again.
Other errors end the membership."""


class GroupSession:
    """Keeps a member in its group with heartbeats. Call it from the subscriber's event loop, where
    it calls `on_news`.

    unacknowledged: returns the number of delivered messages if none was ever acknowledged; called
    in the background thread.
    may_stay: called there before each heartbeat. If it returns False, the member leaves the group.
    """

    def __init__(
        self,
        background: BackgroundThread,
        config: MemberConfig,
        on_news: Callable[[MembershipEvent], None],
        unacknowledged: Callable[[], int] = lambda: 0,
        may_stay: Callable[[], bool] = lambda: True,
    ) -> None:
        self.config = config
        self.problem: AegisError | None = None
        """The best reason that a node has given since the last heartbeat with a reply."""
        self._warning = RepeatedWarning(log)
        self._background = background
        self._loop = asyncio.get_running_loop()
        self._on_news = on_news
        self._unacknowledged = unacknowledged
        self._may_stay = may_stay
        self._client = f"{socket.gethostname()}:{os.getpid()}"[:255]
        self._session = ""
        self._owned: frozenset[TopicPartition] = frozenset()
        self._version = 0
        self._changed: asyncio.Event | None = None
        self._running: asyncio.Future[None] | None = None

    def join(self) -> None:
        """Join the group without any partitions. After `MemberFenced`, call this to join again."""
        if self._running is not None:
            self._running.cancel()
        self._session = uuid.uuid4().hex
        self._version = 0
        self._owned = frozenset()
        self._running = self._background.spawn(self._run(self._session))
        report_failure_of(self._running, partial(self._broke_down, self._session))

    def reads(self, partitions: frozenset[TopicPartition], version: int) -> None:
        """Report at once which partitions the member reads or will read. The other partitions are
        given up.

        version: the version of the assignment that the member follows.
        """
        self._owned = partitions
        self._version = version
        self._background.call(self._wake)

    async def leave(self, *, is_awaited: bool = True) -> None:
        """Leave the group. If the coordinator does not get this request, the session times out.

        is_awaited: whether to wait for the reply; False: leave in the background.
        """
        if self._running is None:
            return
        running = self._running
        self._running = None
        running.cancel()
        try:
            await asyncio.gather(running, return_exceptions=True)
        finally:
            with suppress(Misuse):  # the client was closed meanwhile
                leaving = self._background.spawn(self._leave())
                if is_awaited:
                    await asyncio.wait([leaving])  # it is sent even if the caller is cancelled

    # ---- in the background thread

    def _wake(self) -> None:
        if self._changed is not None:
            self._changed.set()

    async def _run(self, session: str) -> None:
        # Tests that wait for requests in flight must not wait for these long polls.
        stop_counting()
        self._changed = changed = asyncio.Event()
        seen_version = 0
        while True:
            changed.clear()
            if not self._may_stay():
                await self._leave()
                self._report(session, MemberFenced("This member has left, because it is stalled."))
                return
            reply = await self._ask_unless_changed(session, changed)
            if isinstance(reply, AegisError):
                self._report(session, reply)
                return
            if reply is not None and reply.version != seen_version:
                seen_version = reply.version
                partitions = partitions_from(reply.assigned)
                self._report(
                    session, Assigned(session, reply.epoch, seen_version, partitions, reply.logs)
                )
            if seen_version != self._version:
                # The coordinator would answer at once until the member has followed the new
                # assignment. A slow member still sends heartbeats.
                await is_set_within(changed, self.config.session_timeout_ms / 3_000)

    async def _ask_unless_changed(
        self, session: str, changed: asyncio.Event
    ) -> Assignment | AegisError | None:
        """Send one heartbeat and return its reply; None if it was cancelled or has no reply."""
        async with background_tasks(self._beat(session), changed.wait()) as (beat, change):
            await asyncio.wait({beat, change}, return_when=asyncio.FIRST_COMPLETED)
            if not beat.done():
                return None
            try:
                reply: Assignment = beat.result()
            except AegisError as error:
                return None if is_transient(error) else error
            self.problem = None
            return reply

    async def _beat(self, session: str) -> Assignment:
        config = self.config
        cluster = self._background.cluster
        beat_s = config.session_timeout_ms * BEAT_SHARE / 1000
        beat = GroupHeartbeat(
            config.group,
            config.name,
            session,
            config.static,
            config.topics,
            config.session_timeout_ms,
            self._client,
            self._version,
            numbers_by_topic(self._owned),
            self._unacknowledged(),
            config.next_log,
        )
        deadline = cluster.deadline(beat_s)
        return await ask_coordinator(cluster, beat, deadline, ask_s=beat_s, on_failure=self._failed)

    def _failed(self, error: AegisError) -> None:
        if is_node_reply(error) and not isinstance(error, NotLeader):
            self.problem = more_informative(self.problem, error)
        if isinstance(error, Throttled):
            self._warning.warn("limit", f"A member of group {self.config.group} waits: {error}")

    def _report(self, session: str, news: MembershipEvent) -> None:
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._deliver, session, news)

    def _broke_down(self, session: str, error: BaseException) -> None:
        why = OutcomeUnknown(f"The heartbeats broke down: {error!r}.")
        self._deliver(session, caused_by(error, why))

    def _deliver(self, session: str, news: MembershipEvent) -> None:
        if session == self._session:  # otherwise the member has joined again since
            self._on_news(news)

    async def _leave(self) -> None:
        cluster = self._background.cluster
        config = self.config
        leaving = LeaveGroup(config.group, config.name, self._session, self._unacknowledged())
        with suppress(AegisError):  # the coordinator does not answer, or has removed us before
            await ask_coordinator(cluster, leaving, cluster.deadline(LEAVE_S), ask_s=LEAVE_S)
