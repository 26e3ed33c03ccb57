"""Embedded mode: a client and the only node of its cluster run in one process, without a port.

For Kafka clients there is a gateway in a process of its own, because it would delay both the
program and the node.

Only `StreamingEngine.open` imports this module, so that a program which connects to a cluster does
not load a broker.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.errors import AegisError, Refused, StorageFailed
from aegis_cluster.host import system
from aegis_cluster.host.loop_thread import in_thread, started_in_thread
from aegis_cluster.node.directory.identity import has_data
from aegis_cluster.node.embedded_gateways import EmbeddedGateways
from aegis_cluster.node.gateways import KAFKA_MODULE, Gateway
from aegis_cluster.node.in_process import CONTROL_ENDPOINT, DATA_ENDPOINT, REMOVED, InProcessNode

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.config import HostPort, KafkaSettings

_DROPPED_S: Final = 60.0
"""Seconds to wait until an engine that nothing refers to has closed its directory."""

log = logging.getLogger("aegis_cluster.embedded")

_OPEN: Final[dict[str, EmbeddedNode]] = {}
"""The nodes of this process, by their directories."""
system.after_fork(_OPEN.clear)


class EmbeddedNode:
    """The node of `StreamingEngine.open`. Belongs to one event loop.

    kafka: the address at which it also serves Kafka clients, with these settings.
    is_dropped: whether nothing refers to its engine any more, which then closes itself.
    """

    def __init__(
        self,
        directory: Path,
        durability: str,
        kafka: HostPort | None,
        settings: KafkaSettings,
        is_dropped: Callable[[], bool],
    ) -> None:
        system.require_nodes()
        self._directory = directory
        self.path = os.path.realpath(os.path.expanduser(directory))
        self._is_dropped = is_dropped
        self._ended = threading.Event()
        self._asyncio = asyncio.get_running_loop()
        self.kafka = kafka
        """The address at which it serves Kafka clients."""
        self._gateway = None if kafka is None else EmbeddedGateways(settings)
        self._node = InProcessNode(
            directory,
            durability=durability,
            on_failed=self._report_failure,
            listens_also=None if self._gateway is None else self._gateway.endpoints,
        )
        self._cluster: ClusterClient | None = None

    async def start(self) -> ClusterClient:
        """Recover the directory and serve it. Raises what `InProcessNode.start` does, and
        `ConfigError` if Kafka's port is taken.

        There is no deadline: an interrupted recovery would have to start again.
        """
        starting = started_in_thread(self._start)
        try:
            await asyncio.shield(starting)
        except asyncio.CancelledError:
            await asyncio.wait([starting])
            if starting.exception() is None:
                await self.close()
            raise
        self._cluster = self.another_client()
        return self._cluster

    def _start(self) -> None:
        try:
            self._wait_for_dropped()
            if self._gateway is not None and self.kafka is not None:
                self.kafka = self._gateway.start(Gateway("kafka", KAFKA_MODULE, self.kafka))
            self._node.start()
            if self._node.is_new:
                log_new_directory(self._directory, self.path)
            if self._gateway is not None:
                self._gateway.wait()
        except BaseException:
            self._end()
            raise
        _OPEN[self.path] = self

    def _wait_for_dropped(self) -> None:
        """Let an engine close the directory that a notebook has lost, as by `%reset`."""
        holder = _OPEN.get(self.path)
        if holder is None:
            return
        gc.collect()
        holder.end_if_dropped()

    def end_if_dropped(self) -> None:
        """End this node, or wait for its end, if the program has dropped its engine."""
        if not self._is_dropped():
            return
        if self._asyncio.is_closed():
            self._end()
        elif self._asyncio.is_running():
            self._ended.wait(_DROPPED_S)

    def another_client(self) -> ClusterClient:
        """A client of this node for the running event loop. Close it before the node."""
        return ClusterClient(
            [CONTROL_ENDPOINT],
            context=self._node.context,
            routes=OneNodeRoutes(CONTROL_ENDPOINT, DATA_ENDPOINT),
        )

    async def rejoin(self) -> None:
        """Do nothing: a node that has failed is only replaced together with its engine."""

    def needs_successor(self) -> bool:
        """Whether a new engine, opened to replace this one, would find data at the path."""
        return has_data(self.path)

    async def close(self) -> None:
        """Close the node's files, after the client's own connections."""
        if self._cluster is not None and not self._asyncio.is_closed():
            await self._cluster.close()
        self._cluster = None
        await in_thread(self._end)

    def _end(self) -> None:
        self._end_gateway()
        self._node.close()
        if _OPEN.get(self.path) is self:
            _OPEN.pop(self.path, None)
        self._ended.set()

    def _end_gateway(self) -> None:
        gateway = self._gateway
        self._gateway = None
        if gateway is not None:
            gateway.close()

    def _report_failure(self, error: BaseException) -> None:
        """End all waiting calls, because the node has failed. The broker's thread calls this."""
        with suppress(RuntimeError):  # the event loop is closed
            self._asyncio.call_soon_threadsafe(self._failed, error)

    def _failed(self, error: BaseException) -> None:
        if self._cluster is not None:
            self._cluster.fail(node_failure(self._directory, error))


def log_new_directory(given: Path, path: str) -> None:
    """A relative path names another directory in a program that was started elsewhere."""
    if os.path.isabs(os.path.expanduser(given)):
        log.info("%s is a new, empty directory.", path)
    else:
        log.warning(
            "%s is a new, empty directory. If you meant an existing one, give its absolute path.",
            path,
        )


def node_failure(directory: Path | str, error: BaseException) -> AegisError:
    kind = StorageFailed if isinstance(error, StorageFailed) else Refused
    kept = "" if str(error) == REMOVED else "; acknowledged messages are not lost"
    return kind(
        f"The node in {directory} has stopped: {str(error).rstrip('.')}. Close the engine and open"
        f" the directory again{kept}.",
    )
