"""The process that causes and ends faults, one for each line of its input.

It has its own session, so it survives the command, even after `kill -9`. When its input ends, it
resumes and starts all nodes. It holds the lock on `./nodes` until then.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.host import children
from aegis_cluster.node.local_cluster.control import LocalCluster
from aegis_cluster.node.local_cluster.node_files import load_nodes, lock_node_files

if TYPE_CHECKING:
    from asyncio.subprocess import Process

_MODULE: Final = "aegis_cluster.testing.local_chaos.injector"


class FaultInjector:
    """The command's side of the process."""

    def __init__(self, process: Process) -> None:
        self._process = process

    async def inject(self, kind: str, nodes: Sequence[str], seconds: float) -> None:
        """Cause a fault, and return when it has been ended. Raises `NotReady`."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps([kind, nodes, seconds]).encode() + b"\n")
        await self.read_reply()

    async def read_reply(self) -> None:
        """Wait until the process has done its last step. Raises `NotReady` with its error."""
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise NotReady("The process that causes the faults has ended")
        if error := json.loads(line):
            raise NotReady(error)


@asynccontextmanager
async def running_injector(directory: Path) -> AsyncIterator[FaultInjector]:
    """Run the process during a block. Raises `NotReady` if another command uses the nodes."""
    command = children.python_command(_MODULE, str(directory), outlives_parent=True)
    process = await children.start_async(command, start_new_session=True)
    assert process.stdin is not None
    try:
        injector = FaultInjector(process)
        await injector.read_reply()
        yield injector
    finally:
        process.stdin.close()
        if await process.wait() < 0:  # it was killed, perhaps during a fault
            _restore(_cluster(directory), [node.name for node in load_nodes(directory)])


def _cluster(directory: Path) -> LocalCluster:
    def probe(_endpoint: str, _timeout: float) -> dict[str, Any]:
        raise NotImplementedError  # only calls that wait for nodes need it

    return LocalCluster(directory, probe=probe, notify=lambda _: None)


def _restore(cluster: LocalCluster, nodes: Sequence[str]) -> None:
    """Resume and start the nodes. A failure at one node does not skip the others."""
    with ExitStack() as steps:
        for node in nodes:
            steps.callback(cluster.start, node)
            steps.callback(cluster.resume, node)


def _inject(cluster: LocalCluster, kind: str, nodes: Sequence[str], seconds: float) -> None:
    begin = {"kill": cluster.kill, "pause": cluster.pause, "restart": cluster.stop}[kind]
    try:
        for node in nodes:
            begin(node)
        time.sleep(seconds)
    finally:
        _restore(cluster, nodes)


def _reply(error: str = "") -> None:
    with suppress(BrokenPipeError):  # the command has ended, and so has our input
        os.write(sys.stdout.fileno(), json.dumps(error).encode() + b"\n")


def main(directory: Path) -> None:
    """Answer the start and each fault with a line: an empty text, or an error."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    cluster = _cluster(directory)
    try:
        with lock_node_files(directory / NODES_DIRECTORY):
            nodes = [node.name for node in load_nodes(directory)]
            try:
                _reply()
                for line in sys.stdin:
                    _inject(cluster, *json.loads(line))
                    _reply()
            finally:
                _restore(cluster, nodes)
    except (AegisError, OSError) as error:
        _reply(str(error))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
