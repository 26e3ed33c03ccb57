"""Embedded mode: a client and the only node of its cluster run in one process, without a port.

For clients of Kafka there is a gateway in a process of its own, because it would delay both the
program and the node. It reaches the node through sockets in a directory that only this user may
enter.

Only `StreamingEngine.open` imports this module, so that a program which connects to a cluster does
not load a broker.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import tempfile
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics import system
from aegis_cluster.basics.loop_thread import in_thread
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.connection.metadata import OneNodeRoutes
from aegis_cluster.errors import AegisError, Refused, StorageFailed
from aegis_cluster.network.gateway_arguments import GatewayArguments
from aegis_cluster.node.gateways import KAFKA_MODULE, Gateway, GatewayProcess
from aegis_cluster.node.in_process import (
    CONTROL_ENDPOINT,
    DATA_ENDPOINT,
    ONLY_NODE,
    InProcessNode,
    OneNodeEndpoints,
)

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.config import HostPort, KafkaSettings

_TEMPORARY_PATH_MAX: Final = 103 - len("/aegis-12345678/control")
"""The path of a socket has at most 103 bytes on some systems."""

log = logging.getLogger(__name__)


class EmbeddedNode:
    """The node of `StreamingEngine.open`. Belongs to one event loop."""

    def __init__(
        self, directory: Path, durability: str, kafka: HostPort | None, settings: KafkaSettings
    ) -> None:
        """kafka: the address at which it also serves clients of Kafka, with these settings."""
        system.require_nodes()
        self._directory = directory
        self._asyncio = asyncio.get_running_loop()
        self._gateway = None if kafka is None else _Gateway(kafka, settings)
        self._node = InProcessNode(
            directory,
            durability=durability,
            on_failed=self._tell,
            listens_also=None if self._gateway is None else self._gateway.endpoints,
        )
        self._cluster: ClusterClient | None = None

    async def start(self) -> ClusterClient:
        """Recover the directory and serve it. Raises what `InProcessNode.start` does, and
        `ConfigError` if Kafka's port is taken.

        There is no deadline: an interrupted recovery would have to start again.
        """
        starting = self._asyncio.run_in_executor(None, self._start)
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
            if self._gateway is not None:
                self._gateway.start()
            self._node.start()
        except BaseException:
            self._end_gateway()
            raise

    @property
    def kafka(self) -> HostPort | None:
        """The address at which it serves clients of Kafka."""
        return None if self._gateway is None else self._gateway.reached_at

    def another_client(self) -> ClusterClient:
        """A client of this node for the running event loop. Close it before the node."""
        return ClusterClient(
            [CONTROL_ENDPOINT],
            context=self._node.context,
            routes=OneNodeRoutes(CONTROL_ENDPOINT, DATA_ENDPOINT),
        )

    async def close(self) -> None:
        """Close the node's files, after the client's own links."""
        if self._cluster is not None and not self._asyncio.is_closed():
            await self._cluster.close()
        self._cluster = None
        await in_thread(self._end)

    def _end(self) -> None:
        self._end_gateway()
        self._node.close()

    def _end_gateway(self) -> None:
        gateway, self._gateway = self._gateway, None
        if gateway is not None:
            gateway.end()

    def _tell(self, error: BaseException) -> None:
        """End all waiting calls, because the node has failed. The shard's thread calls this."""
        self._asyncio.call_soon_threadsafe(self._failed, error)

    def _failed(self, error: BaseException) -> None:
        if self._cluster is not None:
            self._cluster.fail(_failure(self._directory, error))


class _Gateway:
    """The gateway for clients of Kafka, and the directory with the node's sockets for it."""

    def __init__(self, kafka: HostPort, settings: KafkaSettings) -> None:
        self._settings = settings
        self._directory = _directory_for_sockets()
        self.endpoints = OneNodeEndpoints.in_directory(self._directory)
        self._gateway = Gateway("kafka", KAFKA_MODULE, kafka)
        self._process: GatewayProcess | None = None

    @property
    def reached_at(self) -> HostPort | None:
        return None if self._process is None else self._process.reached_at

    def start(self) -> None:
        """Start it before the node, to which it then connects. Raises `ConfigError` if its port is
        taken."""
        arguments = GatewayArguments(
            node=ONLY_NODE,
            nodes=(self.endpoints.control,),
            data=self.endpoints.data,
            first_join_ms=self._settings.first_join_ms,
            create_topics=self._settings.create_topics,
            partitions=self._settings.partitions,
        )
        self._process = GatewayProcess(self._gateway, arguments, tell=_log_line)
        self._process.start(log.error)

    def end(self) -> None:
        if self._process is not None:
            self._process.end()
        shutil.rmtree(self._directory, ignore_errors=True)


def _directory_for_sockets() -> str:
    """Create a directory that only this user may enter, with a path short enough for a socket."""
    is_short = len(os.fsencode(tempfile.gettempdir())) <= _TEMPORARY_PATH_MAX
    return tempfile.mkdtemp(prefix="aegis-", dir=None if is_short else "/tmp")


def _log_line(line: str) -> None:
    """Log what the gateway writes, and how it ends."""
    log.log(logging.INFO if line.startswith("INFO ") else logging.WARNING, "%s", line.rstrip())


def _failure(directory: Path, error: BaseException) -> AegisError:
    kind = StorageFailed if isinstance(error, StorageFailed) else Refused
    return kind(
        f"The node in {directory} has stopped: {str(error).rstrip('.')}. Close the engine and open"
        " the directory again; acknowledged messages are not lost.",
    )
