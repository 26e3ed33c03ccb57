"""Look-up of host names in a separate thread.

libzmq would look up names itself, at every attempt to connect and in the thread that sends and
receives all data of the process. A name server that does not answer for one stopped node would then
block the links to all others. So libzmq only gets IP addresses.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Callable

from aegis_cluster.config import host_of


class HostName:
    """The present address of an endpoint. Only endpoints with a host name need a look-up, not those
    with an IP address or within this process.

    on_resolved: called after each successful look-up, in the thread of the look-up.
    """

    def __init__(self, endpoint: str, *, on_resolved: Callable[[], object] | None = None) -> None:
        self.problem: str | None = None
        """The reason why the last look-up has failed; None: it has not."""
        self._endpoint = endpoint
        self._on_resolved = on_resolved
        self._endpoints: list[str] = []
        """Endpoints with IP addresses, those of IPv4 first."""
        self._attempts = 0
        self._looking = False
        host = host_of(endpoint)
        self.is_name = host is not None and not _is_number(host)
        if self.is_name:
            self.look_up()
        else:
            self._endpoints = [endpoint]

    @property
    def endpoint(self) -> str | None:
        """The endpoint with an IP address, for libzmq; None while it is not known."""
        endpoints = self._endpoints
        return endpoints[self._attempts % len(endpoints)] if endpoints else None

    def look_up(self) -> None:
        """Start a look-up. The last result stays valid until there is a new one."""
        if self.is_name and not self._looking:
            self._looking = True
            threading.Thread(target=self._ask, daemon=True, name="host-name").start()

    def try_next(self) -> None:
        """Use the next one of several addresses, because the present one does not answer."""
        self._attempts += 1

    def _ask(self) -> None:
        host, _, port = self._endpoint.removeprefix("tcp://").rpartition(":")
        try:
            answers = socket.getaddrinfo(host, int(port), type=socket.SOCK_STREAM)
        except OSError as error:
            self.problem = f"The name {host} leads to no address: {error.strerror or error}."
            self._looking = False
            return
        answers.sort(key=lambda answer: answer[0] is not socket.AF_INET)
        hosts = [str(answer[4][0]) for answer in answers]
        self._endpoints = [
            f"tcp://[{ip}]:{port}" if ":" in ip else f"tcp://{ip}:{port}" for ip in hosts
        ]
        self.problem = None
        self._looking = False
        if self._on_resolved is not None:
            self._on_resolved()


def _is_number(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
