"""The process of a gateway. A node starts it, and passes the listening socket on to it."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import socket
import sys
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.gateway_start import gateway_start
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import system
from aegis_cluster.kafka.assembly import assemble
from aegis_cluster.kafka.server import GREETING_S
from aegis_cluster.network.gateway_arguments import EXIT_CONFIG
from aegis_cluster.wire.descriptions import FIRST_LISTENER

if TYPE_CHECKING:
    from aegis_cluster.client.gateway_start import GatewayStart
    from aegis_cluster.security.certificates import ReloadingTlsContext

BACKLOG: Final = 1_024

_log = logging.getLogger("aegis_cluster.kafka")


async def serve(start: GatewayStart, tls: ReloadingTlsContext | None) -> None:
    """Serve clients until SIGTERM."""
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    system.on_signal(loop, signal.SIGTERM, stop.set)
    server = assemble(start.arguments)
    server.gateway.brokers.watch()
    if tls is not None:
        server.gateway.tasks.start(tls.keep_renewed())
    others = start.arguments.others
    sockets = {other.name: socket.socket(fileno=other.descriptor) for other in others}
    listening = [
        await loop.create_server(
            partial(server.accept, name),
            sock=listener,
            backlog=BACKLOG,
            ssl=tls,
            ssl_handshake_timeout=None if tls is None else GREETING_S,
        )
        for name, listener in {FIRST_LISTENER: start.listener, **sockets}.items()
    ]
    addresses = [start.advertised, *(other.advertised for other in others)]
    _log.info("Kafka clients are served at %s.", " and ".join(map(str, addresses)))
    await stop.wait()
    for listener in listening:
        listener.close()
    server.close()
    await server.gateway.close()
    await server.gateway.cluster.close()


def main(argument: str) -> int:
    """Serve until the node ends this process. Returns the exit code."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the parent, which ends this
    start = gateway_start(argument)
    try:
        tls = start.tls_context()
    except ConfigError as error:
        _log.error("%s", error)
        return EXIT_CONFIG
    gc.freeze()
    asyncio.run(serve(start, tls))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
