"""Asks a gateway for its brokers, as the first request of any client of Kafka does."""

from __future__ import annotations

import socket
import struct
from typing import TYPE_CHECKING, Final

from aegis_cluster.config import locally_reachable

if TYPE_CHECKING:
    from aegis_cluster.config import HostPort
    from aegis_cluster.node_config import NodeConfig

_CLIENT: Final = b"aegis"
_METADATA = 3
_VERSION = 1
_REQUEST: Final = struct.pack(
    f">hhih{len(_CLIENT)}si", _METADATA, _VERSION, 0, len(_CLIENT), _CLIENT, 0
)
"""API, version, correlation id, client id, and an empty list: metadata without any topic."""
_ANSWER: Final = struct.Struct(">iii")
"""Size, correlation id, and the number of brokers, which follow."""


def brokers_at(address: HostPort, timeout_s: float) -> int:
    """Return the number of brokers that the gateway at this address knows. Raises `OSError` if it
    does not answer in time."""
    with socket.create_connection(locally_reachable(address), timeout_s) as connection:
        connection.sendall(struct.pack(">i", len(_REQUEST)) + _REQUEST)
        with connection.makefile("rb") as incoming:
            answer = incoming.read(_ANSWER.size)
    if len(answer) < _ANSWER.size:
        raise ConnectionResetError("The gateway has closed the connection.")
    return int(_ANSWER.unpack(answer)[2])


def is_served(address: HostPort, timeout_s: float) -> bool:
    """Return whether a gateway of any protocol runs at this address, without a login or TLS.

    The node accepts connections before its gateway runs, but only the gateway closes them in order.
    """
    try:
        with socket.create_connection(locally_reachable(address), timeout_s) as connection:
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
    except OSError:
        return False
    return True


def serves(config: NodeConfig, brokers: int, timeout_s: float) -> bool:
    """Return whether a node's gateway for Kafka answers, and knows so many brokers. One with logins
    or TLS reveals nothing to strangers, so it only has to run.

    It is asked where it listens: perhaps only its clients can reach the address that it advertises.
    """
    assert config.kafka is not None
    address = config.kafka
    if config.has_keys or config.kafka_users or config.tls.certificate is not None:
        return is_served(address, timeout_s)
    try:
        return brokers_at(address, timeout_s) >= brokers
    except OSError:
        return False
