"""Notices what no feed reports of a source: changed settings, views, functions and policies."""

from __future__ import annotations

import threading
from collections.abc import Hashable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.host import system
from aegis_cluster.stream.views.dialects.source_query import session_at

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.session import SourceSession
    from aegis_cluster.stream.views.dialects.source_query import SourceQuery

POLL_S = 2.0
RETRY_S: Final = 30.0
"""A query that its source rejects is also tried again without a known reason."""


class DefinitionWatch:
    """Keeps the premises of one source's queries current, with a thread and a connection.

    asked: the last request of a waiter.
    """

    def __init__(self, address: str, queries: Sequence[SourceQuery], asked: int) -> None:
        self._address = address
        self._queries = queries
        self._asked = asked
        self._version: Hashable = None
        self._retry_at = 0.0
        self._news = threading.Event()
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="view definitions", daemon=True).start()

    def ask(self, number: int) -> None:
        """Check the source at once, and then confirm this request in each query."""
        self._asked = number
        self._news.set()

    def close(self) -> None:
        self._closed.set()
        self._news.set()

    def _watch(self) -> None:
        while not self._closed.is_set():
            # The connector reports an outage.
            with suppress(AegisError), session_at(self._address) as session:
                while not self._closed.is_set():
                    self._news.clear()
                    self._check(session)
                    self._news.wait(POLL_S)
            self._closed.wait(POLL_S)

    def _check(self, session: SourceSession) -> None:
        asked = self._asked
        version = session.definitions_version()
        retries = asked > self._queries[0].confirmed or system.monotonic() >= self._retry_at
        has_changed = version != self._version
        if due := [q for q in self._queries if has_changed or (retries and q.is_refused)]:
            # Only a new connection gets the settings of its database and role.
            with session_at(self._address) as new_session:
                for query in due:
                    query.observe(new_session)
            self._retry_at = system.monotonic() + RETRY_S
        self._version = version
        for query in self._queries:
            query.confirmed = asked
