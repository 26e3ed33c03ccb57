"""Has the source compute a view, in a thread, whenever its result may have changed.

The rule it protects: the queries of all views together keep a source busy for at most `DUTY` of the
time. After a query, its view pauses for its share of the rest.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakValueDictionary

from aegis_cluster.client.message import now_ms
from aegis_cluster.errors import AegisError, SourceUnavailable
from aegis_cluster.host import system
from aegis_cluster.stream.views.dialects.answers import AnswerRows
from aegis_cluster.stream.views.dialects.source_query import REFRESH_MS, session_class

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import SourceSession
    from aegis_cluster.stream.views.dialects.source_query import SourceQuery

LOG = logging.getLogger(__name__)
DUTY: Final = 0.2
PAUSE_PART_S: Final = 1.0
QUERIES_MAX: Final = 3
"""So many queries run on one source at the same time."""
POLL_INTERVAL_S = 1.0
"""The interval between polls (looks) of the source, for changes that no feed reports."""
COUNTS_DELAY_MS: Final = 11_000
"""PostgreSQL counts the writes of a connection at the latest ten seconds after it became idle."""
DOUBT_MS: Final = 60_000
"""After this time a commit to other tables counts too, since statistics can miss writes."""
REPLICA_POLL_S: Final = 0.05
REPLICA_WAIT_S: Final = 30.0
RETRY_S: Final = 30.0
"""A query that has failed is also tried again without a change, since it may have timed out."""


class SourceLoad:
    """The state that the recomputations of a process share for one source.

    busy: those that run a query, wait for their turn, or pause.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self.turns = threading.Semaphore(QUERIES_MAX)
        self.busy: set[object] = set()
        self._lock = threading.Lock()
        self._session: SourceSession | None = None

    def pauses_after(self, query_s: float) -> Iterator[float]:
        """Yield the parts of a view's pause. The busy views share each part equally, so a slow view
        does not go on pausing for others that have long finished."""
        left_s = query_s / DUTY - query_s / len(self.busy)
        while left_s > 0:
            views = len(self.busy)
            share_s = min(left_s, PAUSE_PART_S / views)
            left_s -= share_s
            yield share_s * views

    def with_session(self, ask: Callable[[SourceSession], Any]) -> Any:
        """Use the one connection that stays open. Raises `SourceError`, `SourceUnavailable`."""
        kind = session_class(self._address)
        with self._lock, kind.translating_errors():
            self._session = self._session or kind(self._address)
            try:
                return ask(self._session)
            except Exception:
                self._disconnect()
                raise

    def close(self) -> None:
        """Disconnect until the next look."""
        with self._lock:
            self._disconnect()

    def _disconnect(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None


_LOADS: Final[WeakValueDictionary[str, SourceLoad]] = WeakValueDictionary()


class _PollResult(NamedTuple):
    version: Hashable
    counts: Hashable


class SourceOutcome(NamedTuple):
    """The end of one query.

    request: the last one that it includes.
    rows: None if it has failed.
    """

    request: int
    rows: AnswerRows | None
    error: str = ""


class Recomputation:
    """Runs one view's query after each `request`, and also when the clock or something that no feed
    reports may have changed its result.

    targets: the tables that its processor writes.
    requested: the number of the last request.
    """

    def __init__(
        self,
        name: str,
        query: SourceQuery,
        key: Sequence[str],
        refresh_ms: int | None,
        targets: Sequence[str] = (),
    ) -> None:
        self._targets = [table.rpartition(".")[2] for table in targets]
        self._name = name
        self._key = key
        self._query = query
        self._refresh_ms = refresh_ms
        self._load = _LOADS.setdefault(query.address, SourceLoad(query.address))
        self.requested = 0
        self._served = 0
        self._lock = threading.Lock()
        self._outcome: SourceOutcome | None = None
        self._took_s = 0.0
        self._looked_ms = 0
        self._compared_ms = 0
        self._current_ms = 0
        self._again_at_ms: float = float("inf")
        self._polled = _PollResult(None, None)
        self._confirmed = query.confirmed
        self._writers: frozenset[Hashable] = frozenset()
        """The transactions whose commits the last result may lack, although the feed has them."""
        self._session: SourceSession | None = None
        self._is_unreachable = False
        self._news = threading.Event()
        self._closed = threading.Event()
        threading.Thread(target=self._work, name=f"view {name}", daemon=True).start()

    def request(self, number: int) -> None:
        self.requested = number
        self._news.set()

    @property
    def has_outcome(self) -> bool:
        return self._outcome is not None

    def take(self) -> SourceOutcome | None:
        with self._lock:
            outcome = self._outcome
            self._outcome = None
        return outcome

    @property
    def current_ms(self) -> int:
        """A time at which the source had what the last outcome that was taken has."""
        with self._lock:
            if self._outcome is None:
                self._current_ms = self._looked_ms
            return self._current_ms

    def close(self) -> None:
        self._closed.set()
        self._news.set()
        if session := self._session:  # that takes a connection
            threading.Thread(target=session.interrupt, daemon=True).start()

    # ---- in its thread

    def _work(self) -> None:
        while not self._closed.is_set():
            self._news.wait(POLL_INTERVAL_S)
            self._news.clear()
            try:
                self._recompute_if_due()
                self._is_unreachable = False
            except AegisError as error:
                if not self._is_unreachable:
                    LOG.warning("View %s waits for its source. %s", self._name, error)
                self._is_unreachable = True
                self._closed.wait(POLL_INTERVAL_S)
        self._load.close()

    def _recompute_if_due(self) -> None:
        begun_ms = now_ms()
        confirmed = self._query.confirmed
        polled = (
            self._load.with_session(self._poll) if self._query.outline.unfollowed else self._polled
        )
        is_due = self.requested > self._served or begun_ms >= self._again_at_ms
        is_due = is_due or polled.counts != self._polled.counts or self._has_writer_ended()
        # The counts come late, so any commit on the server matters to somebody who waits.
        is_awaited = confirmed != self._confirmed or begun_ms >= self._compared_ms + DOUBT_MS
        if not is_due and polled.version == self._polled.version:
            self._looked_ms = self._compared_ms = begun_ms
            self._confirmed = confirmed
        elif not (is_due or is_awaited):
            self._looked_ms = max(self._looked_ms, begun_ms - COUNTS_DELAY_MS)
        elif self.requested:
            self._load.busy.add(self)
            try:
                self._run(begun_ms)
                self._polled = polled
                self._compared_ms = begun_ms
                self._confirmed = confirmed
                for pause_s in self._load.pauses_after(self._took_s):
                    if self._closed.wait(pause_s):
                        break
            finally:
                self._load.busy.discard(self)
            self._closed.wait(max(0, begun_ms + self._query.min_interval_ms - now_ms()) / 1000)

    def _poll(self, session: SourceSession) -> _PollResult:
        version = session.version()
        tables = self._query.outline.polled
        return _PollResult(
            version, session.write_counts(tables, self._targets) if tables else version
        )

    def _has_writer_ended(self) -> bool:
        tables = self._query.outline.tables
        return bool(self._writers) and not self._writers <= (
            self._load.with_session(lambda session: session.writers(tables)) or frozenset()
        )

    def _run(self, begun_ms: int) -> None:
        """Compute the result once. Raises `SourceUnavailable`."""
        with self._load.turns:
            request = self.requested
            try:
                outcome = SourceOutcome(request, self._answer(is_new=request > self._served))
            except SourceUnavailable:
                raise
            except Exception as error:  # noqa: BLE001 - it becomes the failure of the view
                outcome = SourceOutcome(request, None, str(error))
                self._again_at_ms = now_ms() + 1000 * RETRY_S
        self._served = request
        with self._lock:
            self._outcome = outcome
            self._looked_ms = begun_ms

    def _await_replica(self, replica: SourceSession) -> bool:
        """Wait until it has all that the source has committed. Returns False after `close`."""
        position = self._load.with_session(lambda session: session.log_position())
        deadline = system.monotonic() + REPLICA_WAIT_S
        while not replica.has_replayed(position):
            if system.monotonic() > deadline:
                raise SourceUnavailable(f"Its replica is more than {REPLICA_WAIT_S:g} s behind.")
            if self._closed.wait(REPLICA_POLL_S):
                return False
        return True

    def _answer(self, *, is_new: bool) -> AnswerRows | None:
        if self._closed.is_set():
            return None
        kind = session_class(self._query.address)
        interval = self._refresh_ms or REFRESH_MS * bool(self._query.outline.varying)
        again_at_ms = (now_ms() // interval + 1) * interval if interval else float("inf")
        with (
            kind.translating_errors(),
            closing(kind(self._query.replica or self._query.address)) as session,
        ):
            if self._query.replica and not self._await_replica(session):
                return None
            self._session = session
            started = system.monotonic()
            try:
                writers = session.begin(self._query.outline.tables)
                answer = session.answer(self._query.text)
            finally:
                self._took_s = system.monotonic() - started
                self._session = None
        self._writers = writers or frozenset()
        is_in_doubt = writers is None and is_new
        self._again_at_ms = now_ms() + 1000 * POLL_INTERVAL_S if is_in_doubt else again_at_ms
        return AnswerRows(answer, self._key)
