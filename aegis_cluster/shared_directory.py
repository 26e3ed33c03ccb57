"""A directory that several processes use: one runs its node, and all are clients of that node.

The folder `shared` has the node's sockets, and two locks that the kernel releases when a process
ends. Every process holds `users`. The one that holds `server` runs the node, and the others keep
trying to get that lock. To a client, a takeover is a restart of its node at the same address.

The rule it protects: a frozen server is never replaced, because it may write again at any moment.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aegis_cluster.basics import system
from aegis_cluster.basics.loop_thread import in_thread
from aegis_cluster.basics.printable import visible
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.embedded import node_failure
from aegis_cluster.errors import AegisError, CorruptLog, InvariantBroken, NotReady, StorageFailed
from aegis_cluster.node.directory.identity import SHARED_NAME, make_directory, read_identity
from aegis_cluster.node.embedded_gateways import OneNodeEndpoints
from aegis_cluster.node.in_process import REMOVED, InProcessNode, absolute
from aegis_cluster.node.polling import tries_for
from aegis_cluster.storage.files.disk import RealDisk, RealLock
from aegis_cluster.wire.messages.records import AskMetadata

STANDBY_S: Final = 0.05
"""The interval at which a process tries to become the server."""
PROBE_S: Final = 2.5
"""The pause between probes of the server, and the time that it has to answer one."""
_SOCKETS: Final = ("control", "data")

log = logging.getLogger(__name__)

_IN_USE: Final[set[str]] = set()
"""The paths by which this process reaches the sockets of shared directories."""


def _leave_in_child() -> None:
    """A forked child would keep a killed server's connections open, and its clients waiting."""
    if _IN_USE:
        system.drop_local_sockets(tuple(f"/{SHARED_NAME}/{name}" for name in _SOCKETS))
        _IN_USE.clear()


system.after_fork(_leave_in_child)


class SharedDirectory:
    """One engine's use of a shared directory. Belongs to one event loop."""

    def __init__(self, directory: Path) -> None:
        system.require_nodes()
        self.path = os.path.realpath(absolute(directory))
        self._folder = Path(self.path, SHARED_NAME)
        self._asyncio = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name="aegis-standby", daemon=True)
        self._has_server, self._ends = threading.Event(), threading.Event()
        self._serves = False
        self._failure: BaseException | None = None
        self._cluster: ClusterClient | None = None

    async def start(self) -> ClusterClient:
        """Serve the directory, unless another process does. Raises what `InProcessNode.start`
        does, and `OSError` if the directory cannot have the folder or its sockets."""
        self._thread.start()
        try:
            await in_thread(self._has_server.wait)
            if self._failure is not None:
                raise self._failure
        except BaseException:
            await self.close()
            raise
        self._cluster = self.another_client()
        self._cluster._tasks.start(self._watch(self._cluster))  # it ends with the client
        return self._cluster

    def another_client(self) -> ClusterClient:
        """A client of the node for the running event loop. Close it before the directory."""
        client = ClusterClient([self._endpoints.control], routes=OneNodeRoutes(*self._endpoints))
        client.name_server = self._name_server
        return client

    async def close(self) -> None:
        """Leave the directory. If this process serves it, another one takes over."""
        self._cluster = None
        self._ends.set()
        await in_thread(self._thread.join)

    async def _watch(self, cluster: ClusterClient) -> None:
        """Log a frozen server, since readers wait for it without a deadline."""
        misses = 0
        while not self._serves and not self._ends.is_set():
            if misses == 2:  # the first may come from a takeover, or from a pause of this process
                log.error("Calls and readers get no answer. %s", self._name_server())
            await asyncio.sleep(PROBE_S)
            misses += 1
            with contextlib.suppress(AegisError):
                probe = AskMetadata(0, [], stale_ok=True)
                await cluster.ask(
                    self._endpoints.control, probe, cluster.deadline_in(PROBE_S), connect_s=PROBE_S
                )
                misses = 0

    def _name_server(self) -> str:
        with contextlib.suppress(OSError):
            if server := visible((self._folder / "server").read_text("utf-8", "replace")):
                return (
                    f"{self.path} is served by {server}. If that process is suspended, as in a"
                    " debugger, resume or end it."
                )
        return f"No process serves {self.path}; one may have opened it exclusively."

    # ---- the thread

    def _run(self) -> None:
        try:
            with self._joined() as (users, server):
                while not self._ends.is_set():
                    if not users.holds():  # a takeover would begin an empty directory
                        raise StorageFailed(REMOVED)
                    if server.acquire():
                        self._serve(users, server)
                    self._count_as_user(users)
                    self._has_server.set()
                    self._ends.wait(STANDBY_S)
        except (Exception, InvariantBroken) as error:  # noqa: BLE001 - the top of a thread
            if self._has_server.is_set():  # otherwise `start` raises it
                log.error("%s", node_failure(self.path, error))  # noqa: TRY400 - a sentence
            self._fail(error)
        finally:
            self._has_server.set()

    @contextlib.contextmanager
    def _joined(self) -> Iterator[tuple[RealLock, RealLock]]:
        disk = RealDisk()
        make_directory(disk, self.path)
        try:  # nothing is added to a directory that is not ours
            read_identity(disk, self.path)
        except CorruptLog:  # another process may have been creating it
            read_identity(disk, self.path)
        self._folder.mkdir(0o700, exist_ok=True)
        self._folder.chmod(0o700)  # a copy may have lost its mode
        with contextlib.ExitStack() as stack:
            users, server = (RealLock.open(f"{self._folder}/{n}") for n in ("users", "server"))
            stack.callback(users.release)
            stack.callback(server.release)
            short = stack.enter_context(system.short_path(self.path))
            _IN_USE.add(short)
            stack.callback(_IN_USE.discard, short)
            addresses = (f"ipc://{short}/{SHARED_NAME}/{name}" for name in _SOCKETS)
            self._endpoints = OneNodeEndpoints(*addresses)
            yield users, server

    def _count_as_user(self, users: RealLock) -> None:
        """Take the shared lock, which a new server has exclusively for a moment."""
        if not self._has_server.is_set() and not any(
            users.acquire(shared=True) for _ in tries_for(10)
        ):
            raise NotReady(self._name_server())

    def _serve(self, users: RealLock, server: RealLock) -> None:
        """Run the node until this engine closes. Returns at once if it has to wait."""
        self._note_server(f"process {os.getpid()} ({' '.join(sys.argv[:2]):.200})")
        # Without other users, the group members, transactions and leases of earlier runs are over.
        is_first = not self._has_server.is_set() and users.acquire()
        self._count_as_user(users)
        node = InProcessNode(
            Path(self.path),
            on_failed=self._fail,
            listens_also=self._endpoints,
            clients_remain=not is_first,
        )
        try:
            node.start()
            self._serves = True
            system.give_like(self.path, self._folder)
            self._has_server.set()
            self._ends.wait()
        except NotReady:  # an exclusive engine or a node has the directory
            if not self._has_server.is_set():
                raise
        finally:
            node.close()
            if server.holds():
                for name in _SOCKETS:  # programs that copy directories fail at sockets
                    (self._folder / name).unlink(missing_ok=True)
                self._note_server("")
            server.unlock()

    def _note_server(self, name: str) -> None:
        with contextlib.suppress(OSError):  # a full disk must not keep the node from starting
            (self._folder / "server").write_text(name, "utf-8", "replace")

    def _fail(self, error: BaseException) -> None:
        """End this engine's calls, and leave the directory to the others."""
        self._failure = error
        self._ends.set()
        with contextlib.suppress(RuntimeError):  # the event loop is closed
            self._asyncio.call_soon_threadsafe(self._fail_calls, node_failure(self.path, error))

    def _fail_calls(self, error: AegisError) -> None:
        if self._cluster is not None:
            self._cluster.fail(error)
