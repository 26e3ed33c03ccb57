"""Finds out by which address or name others know this machine."""

from __future__ import annotations

import socket
from contextlib import suppress


def is_this_machine(host: str) -> bool:
    """Whether this address, or one that this name leads to, belongs to this machine."""
    if host == socket.gethostname():
        return True
    with suppress(OSError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as trial:
                trial.bind(address)
                return True
    return False


def address_towards(host: str, port: int) -> str | None:
    """Return the address from which this machine reaches another, if it has a route. Nothing is
    sent."""
    with suppress(OSError):
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        family, kind, _, _, address = min(found, key=lambda item: item[0] != socket.AF_INET)
        with socket.socket(family, kind) as trial:
            trial.connect(address)
            return str(trial.getsockname()[0])
    return None


def addresses_of_name(host: str) -> list[str]:
    """Return the addresses that a name leads to now; none if it cannot be looked up."""
    with suppress(OSError):
        return [str(found[4][0]) for found in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)]
    return []
