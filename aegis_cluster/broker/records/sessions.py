"""Fetch sessions: the partitions that a reader waits for stay here between its requests.

The idea: a reader names a partition once, with its offset. It stays in the session until it is
answered with records or an error; then the reader names it again, at its next offset. So a request
and its reply cost as much as what has changed, however many partitions are quiet.

The rules it protects: the requests of a session take effect once each, and in their order; after
any other the reader begins a new session. Sessions without a waiting request are a bounded cache.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster import limits
from aegis_cluster.errors import NotReady, PeerViolation

if TYPE_CHECKING:
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.records import FetchItem, InSession

IDLE_MS: Final = 10_000
"""A session without a request is forgotten after this time."""
OWN_ITEMS: Final = 4
"""A session itself takes about the memory of so many partitions."""


@dataclass(slots=True, eq=False)
class FetchSession:
    """A fetch session.

    epoch: that of its next request.
    call: the number of its waiting request; 0: it has none.
    """

    client: Client
    number: int
    epoch: int = 0
    call: int = 0
    idle_since_ms: int = 0
    items: dict[LogId, FetchItem] = field(default_factory=dict)
    due: dict[LogId, None] = field(default_factory=dict)
    """Partitions that may have records or an error, in the order in which they are served."""
    unreported: dict[LogId, None] = field(default_factory=dict)
    """Partitions that are new or have changed since the last reply, which gets their offsets."""


class FetchSessions:
    """The sessions of one shard, by reader and by partition."""

    def __init__(self) -> None:
        self._sessions: dict[tuple[Client, int], FetchSession] = {}
        self._by_log: dict[LogId, dict[FetchSession, None]] = {}
        self._idle: OrderedDict[FetchSession, int] = OrderedDict()
        """The sessions without a waiting request, the oldest first, with the items that they count
        as."""
        self._idle_items = 0

    def count_partitions(self) -> int:
        return sum(len(session.items) for session in self._sessions.values())

    def of(self, client: Client, step: InSession) -> FetchSession:
        """Return the session whose next request this is; `change` keeps a new one. Raises
        `NotReady`."""
        session = self._sessions.get((client, step.number)) or FetchSession(client, step.number)
        if session.epoch != step.epoch:
            raise NotReady(
                f"Fetch session {step.number} is not known here at epoch {step.epoch}. Begin a new"
                " one.",
                session=step.number,
            )
        return session

    def size_after(self, session: FetchSession, step: InSession, items: list[FetchItem]) -> int:
        """Return the number of its partitions after a request. Raises `PeerViolation`."""
        named = {item.log_id for item in items}
        gone = sum(log_id in session.items for log_id in named.union(step.forgotten))
        size = len(session.items) - gone + len(named)
        if size > limits.REQUEST_PARTS_MAX:
            raise PeerViolation(
                f"A fetch session has {size} partitions; {limits.REQUEST_PARTS_MAX} are possible."
            )
        return size

    def change(self, session: FetchSession, step: InSession, items: list[FetchItem]) -> None:
        """Carry out the next request of a session, which is busy until `rest`."""
        self._sessions[session.client, session.number] = session
        self._idle_items -= self._idle.pop(session, 0)
        session.epoch += 1
        for log_id in step.forgotten:
            self.take_out(session, log_id)
        for item in items:
            log_id = item.log_id
            session.items[log_id] = item
            session.due.pop(log_id, None)  # the reader chooses the order
            session.due[log_id] = session.unreported[log_id] = None
            self._by_log.setdefault(log_id, {})[session] = None

    def take_out(self, session: FetchSession, log_id: LogId) -> None:
        """Remove a partition from a session, if it is there."""
        if session.items.pop(log_id, None) is not None:
            session.due.pop(log_id, None)
            session.unreported.pop(log_id, None)
            readers = self._by_log[log_id]
            del readers[session]
            if not readers:
                del self._by_log[log_id]

    def wake(self, log_id: LogId) -> list[int]:
        """Note that a partition has changed. Returns the requests that wait for it."""
        calls: list[int] = []
        readers = self._by_log.get(log_id)
        if readers is not None:
            for session in readers:
                session.due[log_id] = session.unreported[log_id] = None
                if session.call:
                    calls.append(session.call)
        return calls

    def rest(self, session: FetchSession, now_ms: int) -> None:
        """Keep a session whose request is answered, at the cost of the oldest ones."""
        session.call = 0
        session.idle_since_ms = now_ms
        size = self._idle[session] = OWN_ITEMS + len(session.items)
        self._idle_items += size
        while self._idle_items > limits.FETCH_ITEMS_IDLE_MAX:
            self._drop_oldest()

    def expire(self, now_ms: int) -> None:
        """Forget the sessions whose readers have ended, or do not ask."""
        while self._idle and now_ms - next(iter(self._idle)).idle_since_ms >= IDLE_MS:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        session, size = self._idle.popitem(last=False)
        self._idle_items -= size
        del self._sessions[session.client, session.number]
        for log_id in list(session.items):
            self.take_out(session, log_id)
