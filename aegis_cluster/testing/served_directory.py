"""Lets `connect()` reach the node of a test as the server of a shared directory.

Of the processes that share a data directory, the one with the lock file `server` runs the node. The
others connect to its Unix sockets.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from aegis_cluster.node.directory.identity import SHARED_NAME
from aegis_cluster.storage.files.disk import RealLock

if TYPE_CHECKING:
    from aegis_cluster.node.embedded_gateways import OneNodeEndpoints


@contextmanager
def served(directory: str, endpoints: OneNodeEndpoints) -> Iterator[None]:
    """Hold the server's lock for a running node, and link to its sockets."""
    folder = Path(directory, SHARED_NAME)
    folder.mkdir(0o700)
    (folder / "server").write_text("a test's broker", "utf-8")
    for name, address in endpoints._asdict().items():
        (folder / name).symlink_to(address.removeprefix("ipc://"))
    server = RealLock.open(str(folder / "server"))
    try:
        server.acquire()
        yield
    finally:
        # First, or an engine that the test has left open would take over.
        shutil.rmtree(folder, ignore_errors=True)
        server.release()
