"""Parses and checks single values of a node's settings: names, hosts, addresses and listeners."""

from __future__ import annotations

import os
import re
from typing import Final

from aegis_cluster import limits
from aegis_cluster.basics.options import (
    OptionKind,
    integer,
    list_from_text,
    non_blank_text,
    one_of,
)
from aegis_cluster.config import (
    BASE_PORT_DEFAULT,
    BASE_PORT_MIN,
    PORT_MAX,
    HostPort,
    KafkaListener,
    NodeAddress,
    ip_of,
    is_loopback,
    is_wildcard,
)

_HOST_NAME: Final = re.compile(r"(?!.*\.\.)[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
HOST_ALLOWED: Final = (
    "an address of this machine, such as 127.0.0.1, ::1 or 10.0.0.5, or a name that leads to one"
)


def _host(value: object) -> str:
    text = non_blank_text(value)
    address = ip_of(text)
    if address is None:
        # Numbers with dots that are not an address are a mistake, and not a name.
        if not _HOST_NAME.fullmatch(text) or text.replace(".", "").isdecimal():
            raise ValueError(value)
    elif address.is_multicast:
        raise ValueError(value)
    return text


def _bind_address(value: object) -> str:
    address = ip_of(non_blank_text(value))
    if address is None or address.is_multicast:
        raise ValueError(value)
    return str(address)


def _host_port(value: object, port_min: int = 1) -> HostPort:
    host, _, port = non_blank_text(value).rpartition(":")
    if not port.isdecimal() or not port_min <= int(port) <= PORT_MAX:
        raise ValueError(value)
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(value)
    return HostPort(_host(host), int(port))


def _served_at(value: object, port_min: int = 1) -> HostPort:
    """An address for clients of other protocols. Some of them try `localhost` as ::1 first, and
    wait there."""
    address = _host_port(value, port_min)
    return address._replace(host="127.0.0.1") if address.host == "localhost" else address


def _served_here(value: object) -> HostPort:
    address = _served_at(value, port_min=0)
    if not is_loopback(address.host):
        raise ValueError(value)
    return address


def _reached_at(value: object) -> HostPort:
    address = _served_at(value)
    if is_wildcard(address.host):
        raise ValueError(value)
    return address


def _address(value: object) -> NodeAddress:
    text = non_blank_text(value)
    has_port = ":" in text.rpartition("]")[2]
    return NodeAddress(
        *_host_port(text if has_port else f"{text}:{BASE_PORT_DEFAULT}", BASE_PORT_MIN)
    )


def _addresses(value: object) -> tuple[NodeAddress, ...]:
    if not isinstance(value, list):
        raise TypeError(value)
    addresses = tuple(_address(item) for item in value)
    if len(set(addresses)) != len(addresses):
        raise ValueError(value)
    return addresses


def _node_name(value: object) -> str:
    if not isinstance(value, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}", value):
        raise ValueError(value)
    return value


def _listener(value: object) -> KafkaListener:
    written = KafkaListener(**value)  # type: ignore[arg-type]  # others raise a TypeError
    advertised = None if written.advertised is None else _reached_at(written.advertised)
    return KafkaListener(_node_name(written.name), _served_at(written.address), advertised)


def _listeners(value: object) -> tuple[KafkaListener, ...]:
    if not isinstance(value, list) or len(value) > limits.KAFKA_LISTENERS_MAX:
        raise TypeError(value)
    listeners = tuple(map(_listener, value))
    if len({listener.name for listener in listeners}) != len(listeners):
        raise ValueError(value)
    return listeners


def _remote_storage(value: object) -> str:
    text = os.path.expanduser(non_blank_text(value).removeprefix("file://"))
    if not re.fullmatch(r"(s3|gs|az)://[\w.-]+(/[^?#\0]*)?|/[^\0]*", text):
        raise ValueError(value)
    return text


REMOTE_STORAGE: Final = OptionKind(
    '"s3://bucket/prefix", "gs://bucket/prefix", "az://container/prefix", or the absolute path of a'
    " directory that all nodes share",
    _remote_storage,
)
NODE_NAME: Final = OptionKind('letters, digits, ".", "_" and "-", at most 63 of them', _node_name)
HOST: Final = OptionKind(HOST_ALLOWED, _host)
BIND: Final = OptionKind(
    'an address, such as "10.0.0.5", or "0.0.0.0" for all of them', _bind_address
)
SERVED_AT: Final = OptionKind(
    '"host:port", such as "127.0.0.1:9092", or "0.0.0.0:9092" for all addresses of this machine',
    _served_at,
)
SERVED_HERE: Final = OptionKind(
    '"127.0.0.1:9092" or another port of this machine, or "127.0.0.1:0" for any free one',
    _served_here,
)
REACHED_AT: Final = OptionKind('"host:port", such as "10.0.0.5:9092"', _reached_at)


def _gateway_names(value: object) -> tuple[str, ...]:
    name = one_of("kafka", "http", "http_metrics")
    return tuple(map(name.parse, value if isinstance(value, list) else [value]))


def _tables_from_text(text: str) -> object:
    """Read a list of tables as the file has it. Other text is left for the option to refuse."""
    import tomllib

    try:
        return tomllib.loads(f"tables = {text}")["tables"]
    except ValueError, RecursionError:
        return text


GATEWAY_NAMES: Final = OptionKind(
    'a list of "kafka", "http" and "http_metrics"', _gateway_names, list_from_text
)
LISTENERS: Final = OptionKind(
    f"up to {limits.KAFKA_LISTENERS_MAX} listeners with different names, such as"
    ' [{name = "host", address = "0.0.0.0:19092", advertised = "127.0.0.1:9092"}]; `advertised` may'
    " be left out",
    _listeners,
    _tables_from_text,
)
PEERS: Final = OptionKind(
    'the base address of every node, this one included, once each: ["127.0.0.1:7100", …] or '
    '["[::1]:7100", …]',
    _addresses,
    list_from_text,
)
JOIN: Final = OptionKind(
    'the `host` and `base_port` of a node of the cluster, such as "10.0.0.1:7100", or a list',
    lambda value: _addresses([value] if isinstance(value, str) else value),
    list_from_text,
)


_SHARD_COUNT: Final = integer(1, limits.SHARDS_PER_NODE_MAX)
AUTO_SHARDS: Final = 0
SHARDS: Final = OptionKind(
    f'{_SHARD_COUNT.allowed}, or "auto"',
    lambda value: AUTO_SHARDS if value == "auto" else _SHARD_COUNT.parse(value),
    _SHARD_COUNT.from_text,
)
