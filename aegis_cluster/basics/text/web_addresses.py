"""The addresses of web pages in a node's settings, spelled as browsers send them."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from aegis_cluster.basics.options import OptionKind, list_from_text

_URL: Final = re.compile(
    r"(https?)://([\w.-]+|\[[0-9a-f:]+\])(?::(\d{1,5}))?((?:/[\w~-][\w.~-]*)*)/?",
    re.ASCII | re.IGNORECASE,
)
_PORTS: Final = {"http": 80, "https": 443}


class WebAddress(NamedTuple):
    """A URL in parts.

    prefix: its path without the last slash; it needs no quoting in HTML.
    """

    origin: str = ""
    host: str = ""
    prefix: str = ""

    def __str__(self) -> str:
        return self.origin + self.prefix


def web_address(text: str) -> WebAddress:
    """Parse a web address. Raises `ValueError`, `TypeError`."""
    parts = _URL.fullmatch(text)
    if parts is None or not 0 < int(parts[3] or 1) < 2**16:
        raise ValueError(text)
    scheme = parts[1].lower()
    host = parts[2].lower()
    port = f":{int(parts[3])}" if parts[3] and int(parts[3]) != _PORTS[scheme] else ""
    return WebAddress(f"{scheme}://{host}{port}", host.strip("[]"), parts[4])


def _origin(text: str) -> str:
    if (address := web_address(text)).prefix:
        raise ValueError(text)
    return address.origin


def _list_of(allowed: str, parse: Callable[[str], object]) -> OptionKind:
    def each(value: object) -> tuple[str, ...]:
        items = value if isinstance(value, list) else [value]
        return tuple(str(parse(str(item))) for item in items)

    return OptionKind(allowed, each, list_from_text)


PUBLIC_URL: Final = OptionKind(
    'the URL that browsers open, without "/ui", such as "https://ops.example.com/aegis"',
    lambda text: str(web_address(text)),
)
ORIGINS: Final = _list_of(
    'origins without paths or wildcards, such as ["http://localhost:5173"]', _origin
)
NETWORKS: Final = _list_of(
    'IP addresses or networks, such as ["127.0.0.1", "10.0.0.0/8"]', ipaddress.ip_network
)
