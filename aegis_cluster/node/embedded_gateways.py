"""The Kafka and HTTP gateway processes of an embedded node, which has no TCP ports itself.

They reach it through sockets in a directory that only this user may enter.
"""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import Unavailable
from aegis_cluster.ids import NodeId
from aegis_cluster.network.gateway_arguments import GatewayArguments
from aegis_cluster.node.gateways import GatewayProcess
from aegis_cluster.node.side_process import end_all

if TYPE_CHECKING:
    from aegis_cluster.config import HostPort, KafkaSettings
    from aegis_cluster.node.gateways import Gateway

ONLY_NODE: Final = NodeId(1)
START_S: Final = 60.0
_LOOK_S: Final = 0.5
_TEMPORARY_PATH_MAX: Final = 103 - len("/aegis-12345678/control")
"""The path of a socket has at most 103 bytes on some systems."""

log = logging.getLogger("aegis_cluster.embedded")


class OneNodeEndpoints(NamedTuple):
    """The addresses of a node with one shard."""

    control: str
    data: str


class EmbeddedGateways:
    """The gateways of an embedded node.

    endpoints: where the node has to listen for them.
    """

    def __init__(self, settings: KafkaSettings) -> None:
        self._settings = settings
        is_short = len(os.fsencode(tempfile.gettempdir())) <= _TEMPORARY_PATH_MAX
        self._sockets = tempfile.mkdtemp(prefix="aegis-", dir=None if is_short else "/tmp")
        self.endpoints = OneNodeEndpoints(
            f"ipc://{self._sockets}/control", f"ipc://{self._sockets}/data"
        )
        self._processes: list[GatewayProcess] = []

    def start(self, gateway: Gateway, directory: str = "") -> HostPort:
        """Start one, and return its address. It may start before the node. Raises `ConfigError` if
        its port is taken.

        directory: the node's files, if the node is to run in the gateway's process.
        """
        arguments = GatewayArguments(
            node=ONLY_NODE,
            nodes=(self.endpoints.control,),
            data=self.endpoints.data,
            directory=directory,
            first_join_ms=self._settings.first_join_ms,
            create_topics=self._settings.create_topics,
            partitions=self._settings.partitions,
        )
        process = GatewayProcess(gateway, arguments, notify=_log_line)
        self._processes.append(process)
        process.start(log.error)
        return process.reached_at

    def wait(self) -> None:
        """Return when all serve. Raises `Unavailable` as soon as one has ended instead."""
        from aegis_cluster.node.local_cluster.kafka_probe import is_served

        for process in self._processes:
            for _ in range(round(START_S / _LOOK_S)):  # counted, since tests freeze clocks
                if failure := next(
                    (process.failure for process in self._processes if process.failure), None
                ):
                    raise Unavailable(f"A listener's process could not start. {failure}")
                if is_served(process.reached_at, _LOOK_S):
                    break
            else:
                raise Unavailable(f"Nothing serves {process.reached_at} after {START_S:g} s.")

    def close(self) -> None:
        end_all(self._processes)
        shutil.rmtree(self._sockets, ignore_errors=True)


def _log_line(line: str) -> None:
    """Log what a gateway writes, and how it ends."""
    log.log(logging.INFO if line.startswith("INFO ") else logging.WARNING, "%s", line.rstrip())
