"""A reader's fetch sessions with shards: requests name only what changed.

The idea: a reader wants each partition from an offset on, until it is answered with records or an
error. The shard remembers that between requests (`broker.records.sessions`), and a new request
takes over from the one that waits. An older node remembers nothing, and answers for all partitions
of each request; the reader then wants them again, so it needs no other code for such a node.

The rule it protects: a partition that is wanted is at its shard with exactly that offset, or is
named in the next request. After any doubt, all of them are named in a new session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.client.connection.link import reply_to
from aegis_cluster.errors import AegisError, NotReady, OutcomeUnknown
from aegis_cluster.limits import REQUEST_PARTS_MAX
from aegis_cluster.wire.messages.base import read_result
from aegis_cluster.wire.messages.records import Fetch, FetchResult, InSession

if TYPE_CHECKING:
    from aegis_cluster.basics.concurrency.tasks import Tasks
    from aegis_cluster.client.connection.link import Link
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.hello import Hello
    from aegis_cluster.wire.messages.records import Fetched, FetchItem
    from aegis_cluster.wire.protocol import Isolation, WireBuffer

T_contra = TypeVar("T_contra", contravariant=True)

_NEVER: Final = 2**63


class SessionReader(Protocol[T_contra]):
    """Gets the answers, each with the cursor that was given to `want`."""

    def answered(
        self, cursor: T_contra, outcome: FetchResult | AegisError, frames: WireBuffer | None
    ) -> None:
        """Take a shard's answer.

        frames: the fetched log entries; None if this only reports the partition's offsets, and it
        is still wanted.
        """

    def unanswered(self, cursors: Sequence[T_contra], error: AegisError) -> None:
        """A request has failed, so these partitions are no longer wanted."""

    def polled(self) -> None:
        """A request has ended, and its answers were given."""


class FetchSessions[T]:
    """All sessions of one reader; a shard may have several, because each is limited.

    answer_s: a request has failed if no byte arrives for this time after its wait.
    """

    def __init__(
        self,
        reader: SessionReader[T],
        link_to: Callable[[str], Link],
        tasks: Tasks,
        isolation: Isolation,
        answer_s: float,
    ) -> None:
        self.reader = reader
        self.link_to = link_to
        self.tasks = tasks
        self.isolation = isolation
        self.answer_s = answer_s
        self._sessions: dict[str, list[FetchSession[T]]] = {}
        self._session_of: dict[LogId, FetchSession[T]] = {}

    def __iter__(self) -> Iterator[FetchSession[T]]:
        return (session for sessions in self._sessions.values() for session in sessions)

    def want(self, endpoint: str, item: FetchItem, cursor: T) -> None:
        """Ask this shard for a partition with the next `poll`. No earlier answer counts."""
        session = self._session_of.get(item.log_id)
        if session is None or session.endpoint != endpoint:
            self.forget(item.log_id)
            session = self._session_of[item.log_id] = self._with_capacity(endpoint)
            session.size += 1
        session.want(item, cursor)

    def forget(self, log_id: LogId) -> None:
        """Stop reading a partition."""
        session = self._session_of.pop(log_id, None)
        if session is None:
            return
        session.forget(log_id)
        session.size -= 1
        if not session.size:
            session.renew()
            self._sessions[session.endpoint].remove(session)
            if not self._sessions[session.endpoint]:
                del self._sessions[session.endpoint]

    def close(self) -> None:
        """End all requests. The shards forget the sessions by themselves."""
        for session in self:
            session.renew()
        self._sessions.clear()
        self._session_of.clear()

    def _with_capacity(self, endpoint: str) -> FetchSession[T]:
        sessions = self._sessions.setdefault(endpoint, [])
        for session in sessions:
            if session.size < REQUEST_PARTS_MAX:
                return session
        sessions.append(FetchSession(self, endpoint))
        return sessions[-1]


class FetchSession[T]:
    """One session with one shard.

    size: its partitions, also those that are not wanted now.
    """

    def __init__(self, owner: FetchSessions[T], endpoint: str) -> None:
        self.endpoint = endpoint
        self.size = 0
        self.named: dict[LogId, FetchItem] = {}
        """The partitions that the next request names."""
        self.ends_at = 0.0
        """When the wait of the last request is over, in the time of the event loop."""
        self._owner = owner
        self._wanted: dict[LogId, tuple[FetchItem, T]] = {}
        self._forgotten: dict[LogId, None] = {}
        self._sent: dict[LogId, int] = {}
        """The logs that the shard is known to have, each with the epoch of the request that named
        it."""
        self._polls: dict[int, tuple[asyncio.Task[None], int]] = {}
        """The requests in flight by their epochs, with the most bytes that each may return."""
        self._epoch = 0
        self._number = 0
        self._hello: Hello | None = None
        """Stands for the connection, with which the session ends."""
        self._is_kept = False
        """Whether the node has shown that it keeps sessions."""

    @property
    def is_due(self) -> bool:
        """Whether a partition is wanted for which no request waits."""
        return bool(self.named or (self._wanted and not self._polls))

    @property
    def is_polling(self) -> bool:
        return bool(self._polls)

    @property
    def asked_bytes(self) -> int:
        """The most bytes that the requests in flight may return."""
        return sum(size for _, size in self._polls.values())

    def want(self, item: FetchItem, cursor: T) -> None:
        self._wanted[item.log_id] = item, cursor
        self.named.pop(item.log_id, None)
        self.named[item.log_id] = item

    def forget(self, log_id: LogId) -> None:
        self._wanted.pop(log_id, None)
        self.named.pop(log_id, None)
        if log_id in self._sent:
            self._forgotten[log_id] = None

    def poll(self, wait_s: float, bytes_max: int) -> None:
        """Send the changes, and have the shard answer when it has something or after this time."""
        if not self._wanted or not (self.named or self._is_kept):
            self.renew()
            if not self._wanted:
                return
        for log_id in self._forgotten:
            self._sent.pop(log_id, None)
        self._sent.update(dict.fromkeys(self.named, self._epoch))
        step = InSession(0, self._epoch, list(self._forgotten), bytes_max)
        items = list(self.named.values())
        self.named = {}
        self._forgotten = {}
        request = Fetch(max(0, round(wait_s * 1_000)), items, self._owner.isolation, step)
        self.ends_at = asyncio.get_running_loop().time() + wait_s
        self._polls[step.epoch] = self._owner.tasks.start(self._poll(request, step)), bytes_max
        self._epoch += 1

    def renew(self) -> None:
        """Give up the requests in flight. The next one begins a new session."""
        for task, _ in self._polls.values():
            task.cancel()
        self._polls = {}
        self._sent = {}
        self._forgotten = {}
        self._epoch = 0
        self._hello = None
        self._is_kept = False
        self.named = {log_id: item for log_id, (item, _) in self._wanted.items()}

    async def _poll(self, request: Fetch, step: InSession) -> None:
        reader = self._owner.reader
        try:
            try:
                fetched, parts = await self._ask(request, step)
            except AegisError:
                del self._polls[step.epoch]
                raise
            del self._polls[step.epoch]
            self._take(request, step.epoch, fetched, parts)
        except AegisError as error:
            is_lost = isinstance(error, NotReady) and "session" in error.details and step.epoch > 0
            cursors = [] if is_lost else [cursor for _, cursor in self._wanted.values()]
            if cursors:
                self._wanted = {}
            self.renew()
            if cursors:
                reader.unanswered(cursors, error)
        reader.polled()

    async def _ask(self, request: Fetch, step: InSession) -> tuple[Fetched, list[WireBuffer]]:
        link = self._owner.link_to(self.endpoint)
        if not link.is_ready:
            await link.ready(asyncio.get_running_loop().time() + CONNECT_S)
        if self._hello is None:
            self._hello = link.hello
            self._number = link.new_number()
        if self._hello is not link.hello:  # the node may have been restarted
            raise NotReady("The session has ended with its connection.", session=self._number)
        step.number = self._number
        reply = await link.request_while_receiving(
            request.api, request, wait_s=request.wait_ms / 1_000, answer_s=self._owner.answer_s
        )
        return reply_to(request, reply), reply.parts

    def _take(self, request: Fetch, epoch: int, fetched: Fetched, parts: list[WireBuffer]) -> None:
        """Pass on the answers that still count. Raises `OutcomeUnknown`."""
        self._is_kept = fetched.logs is not None
        logs = [item.log_id for item in request.items] if fetched.logs is None else fetched.logs
        if len(fetched.results) != len(logs) or not (self._is_kept or len(parts) == len(logs)):
            raise OutcomeUnknown("A node's reply to a fetch holds other partitions than it should.")
        for slot, log_id in enumerate(logs):
            if self._is_current(log_id, epoch):
                self._answer(
                    log_id, fetched.results[slot], parts[slot] if slot < len(parts) else None
                )
        is_last = self._is_kept and epoch + 1 == self._epoch and not self._polls
        if is_last and fetched.kept != len(self._sent):
            self.renew()  # an old request has arrived again, and was answered to nobody

    def _is_current(self, log_id: LogId, epoch: int) -> bool:
        """Whether no request after this one has named the partition, or forgotten it."""
        return self._sent.get(log_id, _NEVER) <= epoch

    def _answer(self, log_id: LogId, fields: Any, frames: WireBuffer | None) -> None:
        if frames is not None:
            del self._sent[log_id]
        if log_id in self.named or log_id not in self._wanted:
            return  # the reader has changed its mind since the last request
        _, cursor = self._wanted[log_id] if frames is None else self._wanted.pop(log_id)
        outcome: FetchResult | AegisError
        try:
            outcome = read_result(FetchResult, fields)
        except AegisError as error:
            outcome = error
        self._owner.reader.answered(cursor, outcome, frames)
