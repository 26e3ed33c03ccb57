"""Answers HTTP probes while a node waits for its cluster: it lives, and is not ready."""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING

from aegis_cluster.errors import ConfigError
from aegis_cluster.network.probes import start_probe_server
from aegis_cluster.security.certificates import ReloadingTlsContext, TlsFiles

if TYPE_CHECKING:
    import asyncio

    from aegis_cluster.config import HostPort
    from aegis_cluster.node.bootstrap.empty_node import EmptyNode
    from aegis_cluster.node_config import NodeConfig


async def serve_probes(empty_node: EmptyNode, config: NodeConfig, at: HostPort) -> asyncio.Server:
    """Listen where the gateway for HTTP will. Raises `ConfigError`."""

    def answer(_method: str, path: str) -> tuple[HTTPStatus, object]:
        if path.endswith("/health"):
            return HTTPStatus.OK, {"healthy": True, "node": 0, "reasons": []}
        reasons = [empty_node.waiting]
        return HTTPStatus.SERVICE_UNAVAILABLE, {"ready": False, "node": 0, "reasons": reasons}

    host, port = at
    tls = config.tls
    files = TlsFiles(str(tls.certificate), str(tls.key))
    try:
        return await start_probe_server(
            answer,
            host=host,
            port=port,
            ssl=ReloadingTlsContext(files) if tls.certificate else None,
        )
    except OSError as error:
        raise ConfigError(
            f"The address {at} for HTTP cannot be used: {error.strerror or error}. Stop the"
            " program that has it, or choose another port.",
            address=str(at),
        ) from error
