"""The process of a test's broker: a node in one thread, and its Kafka gateway in the other."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import closing
from pathlib import Path

from aegis_cluster.client.gateway_start import gateway_start
from aegis_cluster.kafka.__main__ import serve
from aegis_cluster.node.embedded_gateways import OneNodeEndpoints
from aegis_cluster.node.in_process import InProcessNode


def main(argument: str) -> None:
    """Serve until the test's process ends this one. If the node fails, both start again."""
    start = gateway_start(argument)
    given = start.arguments
    node = InProcessNode(
        Path(given.directory),
        durability="memory",
        on_failed=lambda _: os.kill(os.getpid(), signal.SIGTERM),
        listens_also=OneNodeEndpoints(given.nodes[0], given.data),
    )
    with closing(node):
        node.start()
        asyncio.run(serve(start, None))


if __name__ == "__main__":
    main(sys.argv[1])
