"""A directory that several processes use: one runs its node, and all are clients of that node.

The folder `shared` has the node's sockets, and two locks that the kernel releases when a process
ends. Every process holds `users`. The one that holds `server` runs the node, and the others keep
trying to get that lock. To a client, a takeover is a restart of its node at the same address.
Each process announces a *rank* through `ServerElection`, and leaves the serving to a *better* one,
of lower rank. Processes of the directory's owner come before root's (*guests*), and then those that
run fewer tasks.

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
from functools import partial
from pathlib import Path
from typing import Final

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.engine.embedded import log_new_directory, node_failure
from aegis_cluster.errors import AegisError, CorruptLog, InvariantBroken, NotReady, StorageFailed
from aegis_cluster.host import owners, system
from aegis_cluster.host.loop_thread import in_thread
from aegis_cluster.host.node_thread import NodeThread
from aegis_cluster.node.directory.identity import (
    SHARED_NAME,
    has_data,
    make_directory,
    read_identity,
)
from aegis_cluster.node.directory.ownership import is_root_in_user_directory
from aegis_cluster.node.directory.succession import ServerElection, rank_here
from aegis_cluster.node.embedded_gateways import OneNodeEndpoints
from aegis_cluster.node.in_process import REMOVED, InProcessNode, absolute
from aegis_cluster.node.polling import tries_for
from aegis_cluster.storage.files.disk import RealDisk, RealLock
from aegis_cluster.wire.messages.records import AskMetadata

STANDBY_S: Final = 0.05
"""The interval at which a process tries to become the server."""
SERVING_S: Final = 0.2
"""The interval at which the server looks for a better one."""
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
    """The use of a shared directory by one engine (Aegis client). Belongs to one event loop."""

    def __init__(self, directory: Path) -> None:
        system.require_nodes()
        self._given = directory
        self.path = os.path.realpath(absolute(directory))
        self._folder = Path(self.path, SHARED_NAME)
        self._asyncio = asyncio.get_running_loop()
        self._thread: threading.Thread | None = None
        self._has_server = threading.Event()
        self._ends = threading.Event()
        self._socket_path = contextlib.ExitStack()
        self._opened: os.stat_result | None = None
        """The directory that was at the path when this engine opened it."""
        self._rejoining = asyncio.Lock()
        self._serves = False
        self._failure: BaseException | None = None
        self._cluster: ClusterClient | None = None

    async def start(self) -> ClusterClient:
        """Serve the directory, unless another process does. Raises what `InProcessNode.start`
        does, and `OSError` if the directory cannot have the folder or its sockets."""
        try:
            await self._join()
            if self._failure is not None:
                raise self._failure
        except BaseException:
            await self.close()
            raise
        self._cluster = self.another_client()
        self._cluster._tasks.start(self._watch(self._cluster))  # it ends with the client  # noqa: SLF001
        return self._cluster

    async def _join(self) -> None:
        self._failure = None
        self._has_server.clear()
        self._ends.clear()
        self._thread = NodeThread(target=self._run, name="aegis-standby", daemon=True)
        self._thread.start()
        await in_thread(self._has_server.wait)

    def needs_successor(self) -> bool:
        """Whether another directory with data is at the path, as after a restore."""
        return not self._is_in_place() and has_data(self.path)

    def _is_in_place(self) -> bool:
        """Whether the path leads to the directory that this engine has opened."""
        with contextlib.suppress(OSError):
            return self._opened is not None and os.path.samestat(self._opened, os.stat(self.path))
        return False

    async def rejoin(self) -> None:
        """After a failure, use the directory again if it is still there, with its data. To the
        engine's objects, this is a takeover."""
        async with self._rejoining:
            if self._failure is not None and self._is_in_place() and has_data(self.path):
                await in_thread(self._end_thread)
                if self._cluster is not None:  # it was not closed meanwhile
                    await self._join()
            if self._failure is None and self._cluster is not None and self._cluster.failure:
                self._cluster.recover()

    def another_client(self) -> ClusterClient:
        """A client of the node for the running event loop. Close it before the directory."""
        client = ClusterClient([self._endpoints.control], routes=OneNodeRoutes(*self._endpoints))
        client.name_server = self._name_server
        return client

    async def close(self) -> None:
        """Leave the directory. If this process serves it, another one takes over."""
        self._cluster = None
        self._ends.set()
        await in_thread(self._leave)

    def _leave(self) -> None:
        self._end_thread()
        self._socket_path.close()

    def _end_thread(self) -> None:
        if self._thread is not None:
            self._thread.join()

    async def _watch(self, cluster: ClusterClient) -> None:
        """Log a frozen server, since readers wait for it without a deadline."""
        misses = 0
        while self._cluster is not None:
            if misses == 2:  # the first may come from a takeover, or from a pause of this process
                log.error("Calls and readers get no answer. %s", self._name_server())
            await asyncio.sleep(PROBE_S)
            if self._serves or self._ends.is_set():
                misses = 0
                continue
            misses += 1
            with contextlib.suppress(AegisError):
                probe = AskMetadata(0, [], stale_ok=True)
                await cluster.ask(
                    self._endpoints.control, probe, cluster.deadline_in(PROBE_S), connect_s=PROBE_S
                )
                misses = 0

    def _name_server(self) -> str:
        with contextlib.suppress(OSError):
            if server := escape_controls((self._folder / "server").read_text("utf-8", "replace")):
                return (
                    f"{self.path} is served by {server}. If that process is suspended, as in a"
                    " debugger, resume or end it."
                )
        return f"No process serves {self.path}; one may have opened it exclusively."

    # ---- the thread

    def _run(self) -> None:
        try:
            with self._joined() as (users, server, succession):
                while not self._ends.is_set():
                    if not users.holds():  # a takeover would begin an empty directory
                        raise StorageFailed(REMOVED)  # the directory or its lock file is gone
                    succession.announce()
                    if self._takes_over(server, succession):
                        self._serve(users, server, succession)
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
    def _joined(self) -> Iterator[tuple[RealLock, RealLock, ServerElection]]:
        disk = RealDisk()
        make_directory(disk, self.path)
        rank = partial(rank_here, is_guest=is_root_in_user_directory(self.path))
        try:  # nothing is added to a directory that is not ours
            read_identity(disk, self.path)
        except CorruptLog:  # another process may have been creating it
            read_identity(disk, self.path)
        with owners.creating(self._folder):
            self._folder.mkdir(0o700, exist_ok=True)
        self._folder.chmod(0o700)  # a copy may have lost its mode
        with contextlib.ExitStack() as stack:
            users, server = (RealLock.open(f"{self._folder}/{n}") for n in ("users", "server"))
            stack.callback(users.release)
            stack.callback(server.release)
            if self._opened is None:
                self._find_sockets()
            succession = ServerElection(self._folder, rank)
            stack.callback(succession.withdraw)
            yield users, server, succession

    def _find_sockets(self) -> None:
        short = self._socket_path.enter_context(system.short_path(self.path))
        _IN_USE.add(short)
        self._socket_path.callback(_IN_USE.discard, short)
        addresses = (f"ipc://{short}/{SHARED_NAME}/{name}" for name in _SOCKETS)
        self._endpoints = OneNodeEndpoints(*addresses)
        self._opened = os.stat(self.path)

    def _takes_over(self, server: RealLock, succession: ServerElection) -> bool:
        """Take the server's lock, if it is free and no better process wants it."""
        return not succession.has_better() and server.acquire()

    def _count_as_user(self, users: RealLock) -> None:
        """Take the shared lock, which a new server has exclusively for a moment."""
        if not self._has_server.is_set() and not any(
            users.acquire(shared=True) for _ in tries_for(10)
        ):
            raise NotReady(self._name_server())

    def _serve(self, users: RealLock, server: RealLock, succession: ServerElection) -> None:
        """Run the node until this engine closes, or a better one is there. Returns at once if it
        has to wait."""
        self._note_server(f"process {os.getpid()} ({' '.join(sys.argv[:2]):.200})")
        # Without other users, the group members, transactions and leases of earlier runs are over.
        is_first = not self._has_server.is_set() and self._cluster is None and users.acquire()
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
            for name in _SOCKETS:
                # If root has made the socket, hand it to the owner of its folder.
                owners.give(self._folder / name)
            if node.is_new:
                log_new_directory(self._given, self.path)
            succession.remove_stale_files()
            self._has_server.set()
            self._serve_until_replaced(succession)
        except NotReady:  # an exclusive engine or a node has the directory
            if not self._has_server.is_set():
                raise
        finally:
            self._serves = False
            node.close()
            if server.holds():
                for name in _SOCKETS:  # programs that copy directories fail at sockets
                    (self._folder / name).unlink(missing_ok=True)
                self._note_server("")
            server.unlock()

    def _serve_until_replaced(self, succession: ServerElection) -> None:
        while not self._ends.wait(SERVING_S):
            succession.announce()
            if succession.has_successor():
                log.info(
                    "This process hands %s over to a process that is better suited to serve it.",
                    self.path,
                )
                return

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
