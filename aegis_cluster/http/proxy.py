"""A listener's settings for its reverse proxy, and for other origins that may use the listener.

The rule it protects: only the node's settings grant trust. A request's headers never name the
public address, and name the client only if a trusted proxy has sent them.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Final

from starlette.middleware.cors import CORSMiddleware

from aegis_cluster.basics.text.web_addresses import WebAddress, web_address
from aegis_cluster.security.acl.model import plain_host

if TYPE_CHECKING:
    from starlette.types import ASGIApp


class Proxy:
    """The settings `http_public_url`, `http_allowed_origins` and `http_trusted_proxies`."""

    def __init__(
        self, url: str = "", origins: Sequence[str] = (), trusted: Sequence[str] = ()
    ) -> None:
        self.public = web_address(url) if url else WebAddress()
        self.origins = origins
        self._trusted = list(map(ip_network, trusted))

    def sends_host(self, name: str) -> bool:
        """Whether this may be the proxy's `Host`: the public one, or the name of its upstream."""
        return bool(self.public.host) and (name == self.public.host or "." not in name)

    def client(self, peer: str, forwarded_for: Sequence[str]) -> str:
        """The client's address. Each proxy appends its own peer, so only the end is reliable."""
        hops = ",".join(forwarded_for).split(",")
        client = plain_host(peer)
        with suppress(ValueError):
            while hops and any(ip_address(client) in network for network in self._trusted):
                client = plain_host(str(ip_address(hops.pop().strip())))
        return client

    def with_cors(self, app: ASGIApp) -> ASGIApp:
        if not self.origins:
            return app
        return CORSMiddleware(
            app,
            self.origins,
            allow_methods=["*"],
            allow_headers=["*"],
            allow_credentials=True,
            expose_headers=["ETag", "Retry-After", "Content-Disposition", "Aegis-Remarks"],
        )


NO_PROXY: Final = Proxy()
