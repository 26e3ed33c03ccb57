"""Finds the sockets that have something to read, with one system call for all of them.

The idea: `zmq.Poller` checks every socket before and after it sleeps, with two system calls each.
Here the kernel watches the sockets' descriptors, and only sockets that may have changed are
checked. A descriptor becomes readable when the state of its socket has changed, but any use of the
socket can clear that signal. So every use is reported (`used`), and the socket is checked again
before the next sleep.

The rule it protects: the thread never sleeps while a socket has an unread message.
"""

from __future__ import annotations

import zmq

from aegis_cluster.host import system
from aegis_cluster.network.zeromq import has_input

type Source = zmq.Socket[bytes] | int
"""A ZeroMQ socket or a plain descriptor."""


class Readiness:
    """Waits for the sockets and descriptors of one thread.

    is_large: the kernel keeps the list of descriptors, which makes each wait cheaper. A forked
        child would share that list, so it is only for a shard's own process.
    """

    def __init__(self, *, is_large: bool = False) -> None:
        self._poll, self._ms_per_unit = (
            system.new_large_poll() if is_large else (system.new_poll(), 1)
        )
        self._sources: dict[int, Source] = {}
        """The sources by descriptor."""
        self._descriptors: dict[Source, int] = {}
        self._unsure: set[zmq.Socket[bytes]] = set()
        """Sockets that were used since the last check, or had something to read then."""

    def close(self) -> None:
        if hasattr(self._poll, "close"):
            self._poll.close()

    def register(self, source: Source) -> None:
        """Watch a source for input."""
        descriptor = source if isinstance(source, int) else int(source.get(zmq.FD))
        self._sources[descriptor] = source
        self._descriptors[source] = descriptor
        self._poll.register(descriptor, system.READABLE)
        if not isinstance(source, int):
            self._unsure.add(source)

    def unregister(self, source: Source) -> None:
        """Stop watching a source. Call this before closing it."""
        descriptor = self._descriptors.pop(source)
        del self._sources[descriptor]
        self._poll.unregister(descriptor)
        if not isinstance(source, int):
            self._unsure.discard(source)

    def used(self, socket: zmq.Socket[bytes]) -> None:
        """Note that a socket has sent or received, so that it is checked before the next sleep."""
        self._unsure.add(socket)

    def emptied(self, socket: zmq.Socket[bytes]) -> None:
        """Note that a socket was checked after its last use and has nothing to read."""
        self._unsure.discard(socket)

    def wait(self, timeout_ms: int) -> set[Source]:
        """Sleep until there is input or the timeout has passed, and return the sources to read
        from.

        Some of the returned sockets may have no message, because other changes wake the thread too.
        """
        unsure = self._unsure = set(filter(has_input, self._unsure))
        ready: set[Source] = set(unsure)
        for descriptor, _ in self._poll.poll(0 if ready else timeout_ms / self._ms_per_unit):
            source = self._sources[descriptor]
            ready.add(source)
            if not isinstance(source, int):
                unsure.add(source)
        return ready
