"""Shares one engine for each cluster or directory in a process, for libraries that block.

A library may create many objects, and each engine costs threads and connections. So they share
an engine, which is closed with the last of them. A process may also end without closing it, since
all acknowledged data is on disk.
"""

from __future__ import annotations

import os

from aegis_cluster.client.portal import Portal
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.event import EventStore
from aegis_cluster.host import greenlets

_engines: dict[tuple[str, str], SharedEngine] = {}
_lock = greenlets.ProcessLock()


class SharedEngine:
    """An engine with its own event loop. `shared_engine` returns it, and `release` gives it
    back."""

    def __init__(self, address: tuple[str, str]) -> None:
        self._address = address
        self.users = 0
        self._portal = Portal()
        self.run = self._portal.run
        self.submit = self._portal.submit
        bootstrap, directory = address
        self._engine = (
            StreamingEngine.connect(bootstrap)
            if bootstrap
            else StreamingEngine.open(directory, shared=True)
        )
        self._stores: dict[str, EventStore] = {}
        self._successor: SharedEngine | None = None
        try:
            self.run(self._engine.__aenter__())
        except BaseException:
            self._portal.close()
            raise
        if (engine := self._engine).is_embedded:
            # The processes of a directory share one node. If that fails, the engine joins again.
            self._portal.repairs(lambda: engine.session.has_failed, engine._rejoin)  # noqa: SLF001

    @property
    def here(self) -> SharedEngine:
        """Return this engine, or in a forked process the one that takes its place there."""
        if self.is_ours:
            return self
        if self._successor is None or not self._successor.is_ours:
            self._successor = shared_engine(self._address[0], self._address[1])
        return self._successor

    def store(self, topic: str) -> EventStore:
        """Return the event store on a topic of one partition."""
        with _lock:
            if topic not in self._stores:
                self._stores[topic] = EventStore(self._engine, topic, partitions=1)
            return self._stores[topic]

    @property
    def is_ours(self) -> bool:
        """Whether this process opened the engine, and not the process from which it was forked."""
        return not self._portal.is_inherited

    def release(self) -> None:
        """Give the engine back. The last user closes it."""
        with _lock:
            self.users -= 1
            if self.users > 0:
                return
            if _engines.get(self._address) is self:
                del _engines[self._address]
        self.close()

    def close(self) -> None:
        if self._portal.is_open:
            self.run(self._engine.close())
            self._portal.close()


def shared_engine(bootstrap: str | None, directory: str) -> SharedEngine:
    """Return the engine of a cluster or of a directory, and open it if this process has not done
    so.

    Raises the errors of `StreamingEngine.open` and `connect`.
    """
    address = (bootstrap, "") if bootstrap else ("", os.path.abspath(directory))
    with _lock:
        shared = _engines.get(address)
        if shared is None or not shared.is_ours:
            shared = _engines[address] = SharedEngine(address)
        shared.users += 1
        return shared
