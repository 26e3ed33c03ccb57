"""Notices migrations of a source that its change feed does not report, such as a replaced view."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.errors import AegisError
from aegis_cluster.stream.views.dialects.source_query import session_at

if TYPE_CHECKING:
    from aegis_cluster.stream.views.dialects.source_query import SourceQuery

POLL_S = 2.0


class DefinitionWatch:
    """Keeps `SourceQuery.definitions` current, with a thread and a connection for each source."""

    def __init__(self, queries: Sequence[SourceQuery]) -> None:
        self._closed = threading.Event()
        for address in {query.address for query in queries}:
            of_source = [query for query in queries if query.address == address]
            threading.Thread(
                target=self._watch, args=(address, of_source), name="view definitions", daemon=True
            ).start()

    def close(self) -> None:
        self._closed.set()

    def _watch(self, address: str, queries: Sequence[SourceQuery]) -> None:
        while not self._closed.wait(POLL_S):
            # The connector reports an outage.
            with suppress(AegisError), session_at(address) as session:
                while not self._closed.is_set():
                    version = session.definitions_version()
                    for query in queries:
                        query.definitions = version
                    self._closed.wait(POLL_S)
