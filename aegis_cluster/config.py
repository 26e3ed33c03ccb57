"""Settings from files, the environment and arguments, as typed values.

Every table of a file is a frozen dataclass whose fields define the allowed values (see
`basics.options`). The parser, the list of allowed keys and the defaults all use these fields. Each
source is flattened to dotted keys. Later sources replace the values of earlier ones, and each value
keeps the name of its source for errors.

The rule it protects: nothing is guessed. An unknown key or a wrong value raises a `ConfigError`
that names the source, the key, the value and what is allowed. A misspelt key never means the
default.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from aegis_cluster import limits
from aegis_cluster.basics.options import (
    ANY_DURATION,
    BOOLEAN,
    Kind,
    duration,
    integer,
    list_from_text,
    one_of,
    or_unlimited,
    setting,
    size,
    some_text,
)
from aegis_cluster.basics.quantities import TwoReadings, shown
from aegis_cluster.basics.quantities import parse_duration as parse_duration
from aegis_cluster.basics.quantities import parse_size as parse_size
from aegis_cluster.basics.text.web_addresses import NETWORKS, ORIGINS, PUBLIC_URL
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import sizing
from aegis_cluster.host.control_group import ControlGroup
from aegis_cluster.host.this_machine import address_towards, addresses_of_name, is_this_machine
from aegis_cluster.ids import NodeId, ShardId

DEFAULT_FILE: Final = Path("aegis.toml")
ENVIRONMENT_PREFIX: Final = "AEGIS_STREAMING__"
SECRET_VARIABLE: Final = "AEGIS_SECRET"
BASE_PORT_DEFAULT: Final = 7_100
ENVIRONMENT: Final = "environment"
"""The source of a value that is in no file."""
_MISSPELT: Final = 0.8
"""A variable that resembles a setting's this much is refused. Others belong to somebody else:
Kubernetes gives every pod `AEGIS_PORT` if there is a service `aegis`."""

Table = TypeVar("Table")


# Tables: aegis.toml


@dataclass(frozen=True, slots=True)
class ConsumerSettings:
    """`[streaming.consumer]`: the defaults of subscribers."""

    max_poll_records: int = setting(integer(1, limits.BATCH_RECORDS_MAX), default=500)
    auto_commit: bool | None = setting(BOOLEAN, default=None)
    """Whether consumers commit automatically. None: each call has its own default."""
    session_timeout_ms: int = setting(
        duration(limits.SESSION_TIMEOUT_MS_MIN, limits.SESSION_TIMEOUT_MS_MAX),
        default=30_000,
        key="session_timeout",
    )


@dataclass(frozen=True, slots=True)
class ProducerSettings:
    """`[streaming.producer]`: the defaults of `ProducerConfig`, for options that are None."""

    acks: str = setting(one_of("quorum", "leader", "none"), default="quorum")
    linger_ms: int = setting(duration(0, 60_000), default=5, key="linger")
    batch_bytes: int = setting(
        size(1, limits.BATCH_BYTES_MAX), default=limits.BATCH_BYTES_DEFAULT, key="batch_size"
    )
    buffer_bytes: int = setting(
        size(limits.MESSAGE_BYTES_MAX, 4 * 1024 * limits.MIB),
        default=limits.CLIENT_BUFFER_BYTES_DEFAULT,
        key="buffer_size",
    )


@dataclass(frozen=True, slots=True)
class CdcSettings:
    """`[streaming.cdc]`: the settings of change data capture."""

    enabled: bool = setting(BOOLEAN, default=True)
    buffer_size: int = setting(integer(1, 10_000_000), default=10_000)
    """The number of changes that a connector may have in memory."""


_PARTITIONS: Final = integer(1, limits.TOPIC_PARTITIONS_MAX)
_FIRST_JOIN: Final = duration(0, 60_000)
_GROUP_RETENTION: Final = or_unlimited(duration(1_000, 3_650 * 86_400_000))


@dataclass(frozen=True, slots=True)
class KafkaSettings:
    """`[streaming.kafka]`: how an embedded engine serves Kafka clients. The keys mean what those
    of a node's file do."""

    create_topics: bool = setting(BOOLEAN, default=True)
    partitions: int = setting(_PARTITIONS, default=limits.KAFKA_PARTITIONS_DEFAULT)
    first_join_ms: int = setting(_FIRST_JOIN, default=0, key="first_join")


def _path(value: object) -> Path:
    if "\0" in str(value):
        raise ValueError(value)
    return value if isinstance(value, Path) else Path(_from_home(some_text(value)))


def _from_home(path: str) -> str:
    """Replaces `~` by the home directory. Raises `ValueError` for an unknown user."""
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        raise ValueError(path)
    return expanded


class Hidden(str):
    """A text that no `repr` shows."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


HIDDEN: Final = Kind("text, in quotes", Hidden)
"""Takes any value, because a refusal would show it. `security.secret` checks it."""
PATH: Final = Kind('a path, in quotes; "~" is the home directory', _path)


@dataclass(frozen=True, slots=True)
class SecuritySettings:
    """`[streaming.security]`: the keys of a client. Paths are relative to the file."""

    key: Path | None = setting(PATH, default=None)
    """The client's own key pair, a `.key` file."""
    servers: Path | None = setting(PATH, default=None)
    """The nodes' public keys: a directory of `.pub` files, or one of them."""
    insecure: bool = setting(BOOLEAN, default=False)
    """Whether to connect to other machines without keys."""
    credential: str | None = setting(HIDDEN, default=None)
    """What `aegis keys issue` has printed, in the place of `key` and `servers`."""
    credential_file: Path | None = setting(PATH, default=None)
    secret: str | None = setting(HIDDEN, default=None)
    """The cluster's secret, which makes the client an administrator."""
    secret_file: Path | None = setting(PATH, default=None)


@dataclass(frozen=True, slots=True)
class StreamingConfig:
    """`[streaming]` of `aegis.toml`: the configured defaults of topics and clients."""

    max_message_bytes: int = setting(
        size(1, limits.MESSAGE_BYTES_MAX),
        default=limits.MESSAGE_BYTES_DEFAULT,
        key="max_message_size",
    )
    default_retention_ms: int | None = setting(
        or_unlimited(ANY_DURATION), default=7 * 86_400_000, key="default_retention"
    )
    """The retention of new topics. None: messages are never deleted because of their age."""
    request_timeout_ms: int = setting(
        duration(1, 86_400_000), default=limits.REQUEST_TIMEOUT_MS_DEFAULT, key="request_timeout"
    )
    consumer: ConsumerSettings = field(
        default_factory=ConsumerSettings, metadata={"table": ConsumerSettings}
    )
    producer: ProducerSettings = field(
        default_factory=ProducerSettings, metadata={"table": ProducerSettings}
    )
    cdc: CdcSettings = field(default_factory=CdcSettings, metadata={"table": CdcSettings})
    security: SecuritySettings = field(
        default_factory=SecuritySettings, metadata={"table": SecuritySettings}
    )
    kafka: KafkaSettings = field(default_factory=KafkaSettings, metadata={"table": KafkaSettings})


def load_streaming_config(
    file: Path | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    arguments: Mapping[str, object] | None = None,
) -> StreamingConfig:
    """Read `[streaming]` from a file, the environment and arguments; later sources win.

    file: None: `./aegis.toml` if it exists. A file that is named must exist.
    arguments: dotted keys as in the file ("streaming.consumer.max_poll_records"). None values are
        ignored, so that a caller can pass its options as they are.

    Raises `ConfigError`.
    """
    layers: dict[str, _Written] = {}
    if file is not None or os.path.exists(DEFAULT_FILE):  # also where sudo forbids a look
        layers |= _with_paths_of(file or DEFAULT_FILE, _written_in_file(file or DEFAULT_FILE))
    environ = os.environ if environ is None else environ
    given = {
        key: _Written(value, "arguments", key)
        for key, value in (arguments or {}).items()
        if value is not None
    }
    for layer in (_short_variables(environ), _written_in_environment(environ), given):
        if layer.keys() & _PROOFS:  # a secret here must not lose against an earlier credential
            layers = {key: value for key, value in layers.items() if key not in _PROOFS}
        if layer.keys() & _CREDENTIALS:  # nor a credential against an administrator's key files
            layers = {key: value for key, value in layers.items() if key not in _KEY_FILES}
        layers |= layer
    config = _build(StreamingConfig, "streaming", layers)
    if (config.security.key is None) != (config.security.servers is None):
        raise ConfigError(
            "`streaming.security.key` and `streaming.security.servers` belong together: the"
            " client's own key pair, and the public keys of the nodes. One of them is missing.",
            key="streaming.security",
        )
    return config


_PROOFS: Final = {
    f"streaming.security.{name}": f"AEGIS_{name.upper()}"
    for name in ("credential", "credential_file", "secret", "secret_file")
}
"""The settings by which a client proves who it is, with their short variables."""
_CREDENTIALS: Final = {"streaming.security.credential", "streaming.security.credential_file"}
_KEY_FILES: Final = {"streaming.security.key", "streaming.security.servers"}


def _short_variables(environ: Mapping[str, str]) -> dict[str, _Written]:
    return {
        key: _Written(environ[name], ENVIRONMENT, name)
        for key, name in _PROOFS.items()
        if environ.get(name)
    }


def _with_paths_of(file: Path, written: dict[str, _Written]) -> dict[str, _Written]:
    """Resolve the paths in a file relative to that file."""
    kinds = _kinds(StreamingConfig, "streaming")
    return {
        key: setting._replace(value=file.parent / _checked(setting, PATH))
        if kinds.get(key) is PATH
        else setting
        for key, setting in written.items()
    }


# Tables: nodes/node-1.toml


class NodeAddress(NamedTuple):
    """The host of a node, and the first of its ports."""

    host: str
    base_port: int

    def __str__(self) -> str:
        return f"{_bracketed(self.host)}:{self.base_port}"


class HostPort(NamedTuple):
    """A host and one port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{_bracketed(self.host)}:{self.port}"


class KafkaListener(NamedTuple):
    """Another address for Kafka clients. A client that comes through it is told the addresses
    that the listeners of this name have on all nodes."""

    name: str
    address: HostPort
    advertised: HostPort | None = None


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


PORTS_PER_SHARD: Final = 10
_VIEW = 0
_CONTROL = 1
_DATA = 2
_PEERS = 3
BASE_PORT_MIN: Final = 1_024
PORT_MAX: Final = 65_535


def view_endpoint(host: str, base_port: int) -> str:
    """The address where a node's supervisor receives the cluster view of other nodes."""
    return _endpoint(host, base_port, 0, _VIEW)


def control_endpoint(host: str, base_port: int, shard: int = 0) -> str:
    """The address where a shard answers requests for metadata, topics and status. The control
    endpoint of shard 0 is the node's endpoint."""
    return _endpoint(host, base_port, shard, _CONTROL)


def base_address_of(endpoint: str) -> NodeAddress:
    """Return the base address of the node that has this endpoint."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    return NodeAddress(host.strip("[]"), int(port) - _CONTROL)


def data_endpoint(host: str, base_port: int, shard: int = 0) -> str:
    """The address where a shard answers produce and fetch requests."""
    return _endpoint(host, base_port, shard, _DATA)


def peers_endpoint(host: str, base_port: int, shard: int = 0) -> str:
    """The address where a shard receives messages of shards on other nodes."""
    return _endpoint(host, base_port, shard, _PEERS)


def _endpoint(host: str, base_port: int, shard: int, kind: int) -> str:
    return f"tcp://{_bracketed(host)}:{base_port + kind + PORTS_PER_SHARD * shard}"


def port_span(shards: int) -> int:
    """The number of ports that a node with this number of shards takes, from its base port on."""
    return _PEERS + PORTS_PER_SHARD * (shards - 1) + 1


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The IP address in `host`; None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Whether this host is this machine: 127.0.0.0/8, ::1 or localhost.

    Any other name counts as another machine, because its address may change.
    """
    address = _ip(host)
    return host == "localhost" if address is None else address.is_loopback


def is_wildcard(host: str) -> bool:
    """Whether this stands for all addresses of this machine, 0.0.0.0 or ::."""
    address = _ip(host)
    return address is not None and address.is_unspecified


def from_here(address: HostPort) -> HostPort:
    """The address at which programs of this machine reach what listens at `address`."""
    return address._replace(host="127.0.0.1") if is_wildcard(address.host) else address


def host_of(endpoint: str) -> str | None:
    """The host of a `tcp://` endpoint; None for other transports, which stay in the process."""
    if not endpoint.startswith("tcp://"):
        return None
    return endpoint.removeprefix("tcp://").rpartition(":")[0].strip("[]")


_HOST_NAME: Final = re.compile(r"(?!.*\.\.)[A-Za-z0-9]([A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
HOST_ALLOWED: Final = (
    "an address of this machine, such as 127.0.0.1, ::1 or 10.0.0.5, or a name that leads to one"
)


def _host(value: object) -> str:
    text = some_text(value)
    address = _ip(text)
    if address is None:
        # Numbers with dots that are not an address are a mistake, and not a name.
        if not _HOST_NAME.fullmatch(text) or text.replace(".", "").isdecimal():
            raise ValueError(value)
    elif address.is_multicast:
        raise ValueError(value)
    return text


def _bind_address(value: object) -> str:
    address = _ip(some_text(value))
    if address is None or address.is_multicast:
        raise ValueError(value)
    return str(address)


def _host_port(value: object, port_min: int = 1) -> HostPort:
    host, _, port = some_text(value).rpartition(":")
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
    text = some_text(value)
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


NODE_NAME: Final = Kind('letters, digits, ".", "_" and "-", at most 63 of them', _node_name)
HOST: Final = Kind(HOST_ALLOWED, _host)
BIND: Final = Kind('an address, such as "10.0.0.5", or "0.0.0.0" for all of them', _bind_address)
SERVED_AT: Final = Kind(
    '"host:port", such as "127.0.0.1:9092", or "0.0.0.0:9092" for all addresses of this machine',
    _served_at,
)
SERVED_HERE: Final = Kind(
    '"127.0.0.1:9092" or another port of this machine, or "127.0.0.1:0" for any free one',
    _served_here,
)
REACHED_AT: Final = Kind('"host:port", such as "10.0.0.5:9092"', _reached_at)
LISTENERS: Final = Kind(
    f"up to {limits.KAFKA_LISTENERS_MAX} listeners with different names, such as"
    ' [{name = "host", address = "0.0.0.0:19092", advertised = "127.0.0.1:9092"}]; `advertised` may'
    " be left out",
    _listeners,
    list_from_text,
)
PEERS: Final = Kind(
    'the base address of every node, this one included, once each: ["127.0.0.1:7100", …] or '
    '["[::1]:7100", …]',
    _addresses,
    list_from_text,
)
JOIN: Final = Kind(
    'the `host` and `base_port` of a node of the cluster, such as "10.0.0.1:7100", or a list',
    lambda value: _addresses([value] if isinstance(value, str) else value),
    list_from_text,
)


_SHARD_COUNT: Final = integer(1, limits.SHARDS_PER_NODE_MAX)
_AUTO: Final = 0
SHARDS: Final = Kind(
    f'{_SHARD_COUNT.allowed}, or "auto"',
    lambda value: _AUTO if value == "auto" else _SHARD_COUNT.parse(value),
    _SHARD_COUNT.from_text,
)


@dataclass(frozen=True, slots=True)
class NodeSecurity:
    """`[node.security]`: a node's keys, all three or none. Paths are relative to the file."""

    key: Path | None = setting(PATH, default=None)
    """The node's own key pair, a `.key` file."""
    peers: Path | None = setting(PATH, default=None)
    """Public keys of the other nodes: a directory of `.pub` files, or one of them."""
    clients: Path | None = setting(PATH, default=None)
    """Public keys of the clients that may connect."""
    gateway: Path | None = setting(PATH, default=None)
    """The key pair with which its gateways connect to the cluster, as a client of every node."""


@dataclass(frozen=True, slots=True)
class NodeTls:
    """`[node.tls]`: what its gateways encrypt connections with. Paths are relative to the file."""

    certificate: Path | None = setting(PATH, default=None)
    """The certificate, with those that lead to its authority, in a PEM file."""
    key: Path | None = setting(PATH, default=None)
    """The secret key of the certificate, in a PEM file."""
    clients: Path | None = setting(PATH, default=None)
    """Authorities in a PEM file. With it, only clients with a certificate of theirs can connect."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """`[node]` of a node's file: its settings. Paths are relative to the file."""

    name: str = setting(NODE_NAME)
    base_port: int = setting(integer(BASE_PORT_MIN, PORT_MAX))
    data: Path = setting(PATH)
    peers: tuple[NodeAddress, ...] = setting(PEERS, default=())
    """Base addresses of the nodes that found the cluster, in the order of their ids, this one
    included. A node that is added later has `join` instead."""
    host: str = setting(HOST, default="127.0.0.1")
    """The host at which clients and other nodes reach this node."""
    bind: str | None = setting(BIND, default=None)
    """The address at which it listens; None: `host`."""
    shards: int = setting(SHARDS, default=1)
    durability: str = setting(one_of("fsync", "memory"), default="fsync")
    page_cache_bytes: int = setting(
        size(0, 1 << 50), default=limits.PAGE_CACHE_BYTES_DEFAULT, key="page_cache"
    )
    """The size of the end of each log that may stay in the page cache. Older pages are released."""
    disk_warning_bytes: int | None = setting(size(0, 1 << 60), default=None, key="disk_warning")
    """The free space below which its disk counts as nearly full; None: it follows the size."""
    group_retention_ms: int | None = setting(_GROUP_RETENTION, default=None, key="group_retention")
    """How long a consumer group stays without members and commits; None: for ever."""
    insecure: bool = setting(BOOLEAN, default=False)
    """Whether other machines may connect to it without keys."""
    security: NodeSecurity = field(default_factory=NodeSecurity, metadata={"table": NodeSecurity})
    log_to_stderr: bool = setting(BOOLEAN, default=False)
    """Whether its log also goes to standard error, as containers and service managers expect."""
    kafka: HostPort | None = setting(SERVED_AT, default=None)
    """The address at which it serves Kafka clients; None: it serves none."""
    kafka_advertised: HostPort | None = setting(REACHED_AT, default=None)
    """The address at which these clients reach it; None: `kafka`, or `host` with the port of
    `kafka` if that listens on all addresses."""
    kafka_users: bool = setting(BOOLEAN, default=False)
    """Whether these clients must log in as a user of the cluster."""
    kafka_first_join_ms: int = setting(_FIRST_JOIN, default=500, key="kafka_first_join")
    """How long an empty consumer group waits for more members before it assigns partitions."""
    http: HostPort | None = setting(SERVED_AT, default=None)
    """The address at which it serves HTTP; None: it does not."""
    tls: NodeTls = field(default_factory=NodeTls, metadata={"table": NodeTls})
    kafka_create_topics: bool = setting(BOOLEAN, default=True)
    """Whether a topic is created when a client of Kafka names it."""
    kafka_partitions: int = setting(_PARTITIONS, default=limits.KAFKA_PARTITIONS_DEFAULT)
    """The partitions of a topic that such a client creates without giving a number."""
    kafka_listeners: tuple[KafkaListener, ...] = setting(LISTENERS, default=())
    """More addresses for these clients, beside `kafka`."""
    rack: str | None = setting(NODE_NAME, default=None)
    """What may fail together with it, such as a rack or a zone. Replicas spread over racks."""
    join: tuple[NodeAddress, ...] = setting(JOIN, default=())
    """Base addresses of any nodes of the cluster; one that runs is enough."""
    id: int | None = setting(integer(1, limits.NODE_ID_MAX), default=None)
    """The id that the cluster has given it, for the case that its directory is lost."""
    http_users: bool = setting(BOOLEAN, default=False)
    """Whether clients of HTTP must log in as a user of the cluster."""
    http_data: bool = setting(BOOLEAN, default=False)
    """Whether clients of HTTP can publish and read messages and events."""
    http_metrics: HostPort | None = setting(SERVED_AT, default=None)
    """An address at which it serves only metrics and health, and asks for no login."""
    http_ui: bool = setting(BOOLEAN, default=False)
    """Whether HTTP serves the dashboard, and with it all that `http_data` does."""
    http_public_url: str | None = setting(PUBLIC_URL, default=None)
    """The URL at which a reverse proxy offers its HTTP listener."""
    http_allowed_origins: tuple[str, ...] = setting(ORIGINS, default=())
    """The origins of other web pages that may use that listener (CORS)."""
    http_trusted_proxies: tuple[str, ...] = setting(NETWORKS, default=())
    """The proxies whose `X-Forwarded-For` names the client."""
    election_timeout_ms: int = setting(
        duration(limits.ELECTION_TIMEOUT_MS_MIN, limits.ELECTION_TIMEOUT_MS_MAX),
        default=limits.ELECTION_TIMEOUT_MS_DEFAULT,
        key="election_timeout",
    )
    """How long a follower waits for its leader's heartbeat, at least."""
    link_timeout_ms: int | None = setting(
        duration(limits.LINK_TIMEOUT_MS_MIN, limits.LINK_TIMEOUT_MS_MAX),
        default=None,
        key="link_timeout",
    )
    """How long a connection may be silent; None: 1.2 s, or twice the election timeout."""
    memory_bytes: int | None = setting(size(128 * limits.MIB, 1 << 50), default=None, key="memory")
    """What all its processes may use together; None: what its control group allows."""
    leader_return_ms: int | None = setting(
        duration(1_000, 3_600_000), default=None, key="leader_return"
    )
    """How long a replica that is back must keep up before it leads again; None: 5 s."""
    log_format: str = setting(one_of("text", "json"), default="text")
    secret: str | None = setting(HIDDEN, default=None)
    """The cluster's secret, from which all its keys follow; see `security.secret`."""
    secret_file: Path | None = setting(PATH, default=None)
    """A file with that secret, unless `secret` is set."""
    kafka_enabled: bool = setting(BOOLEAN, default=True)
    """False: `kafka` and `kafka_listeners` are ignored, for templates that cannot omit them."""

    @property
    def memory_limit(self) -> int | None:
        """`memory`, or the limit of this process's control group if that is lower."""
        return min(filter(None, (self.memory_bytes, ControlGroup().memory_bytes())), default=None)

    @property
    def gateway_count(self) -> int:
        return bool(self.kafka) + bool(self.http or self.http_metrics)

    @property
    def memory_share(self) -> float:
        """The factor for its caches and buffers; see `sizing`."""
        return sizing.share_of(self.memory_limit, self.shards, self.gateway_count)

    @property
    def serves_data(self) -> bool:
        """Whether clients of HTTP reach messages."""
        return self.http_data or self.http_ui

    @property
    def address(self) -> NodeAddress:
        """This node's base address."""
        return NodeAddress(self.host, self.base_port)

    @property
    def listens_at(self) -> str:
        """The host at which it listens."""
        return self.host if self.bind is None else self.bind

    @property
    def kafka_reached_at(self) -> HostPort | None:
        """The address at which Kafka clients reach it; None: it serves none."""
        return self.kafka and (self.kafka_advertised or self._told_of(self.kafka))

    @property
    def listeners_reached_at(self) -> dict[str, HostPort]:
        """The same for each of `kafka_listeners`, by its name."""
        return {
            name: advertised or self._told_of(address)
            for name, address, advertised in self.kafka_listeners
        }

    def _told_of(self, address: HostPort) -> HostPort:
        """What clients are told of a listener that advertises nothing else."""
        if (address.host, self.host) == ("0.0.0.0", "::1"):  # it listens at no address of IPv6
            return from_here(address)
        return address._replace(host=self.host) if is_wildcard(address.host) else address

    @property
    def gateway_addresses(self) -> list[tuple[str, HostPort]]:
        """The addresses at which its gateways listen, each with its key in the file."""
        addresses = [
            ("kafka", self.kafka),
            ("http", self.http),
            ("http_metrics", self.http_metrics),
        ]
        addresses += [("kafka_listeners", listener.address) for listener in self.kafka_listeners]
        return [(key, address) for key, address in addresses if address is not None]

    @property
    def has_keys(self) -> bool:
        """Whether its connections are encrypted."""
        return self.security.key is not None or self.has_secret

    @property
    def has_secret(self) -> bool:
        return self.secret is not None or self.secret_file is not None

    @property
    def node_id(self) -> NodeId:
        """`id`, or 1 + the position of our own address in `peers`; 0 if only the node's directory
        knows it."""
        return NodeId(self.id or self._position)

    @property
    def _position(self) -> int:
        return 1 + self.peers.index(self.address) if self.address in self.peers else 0

    @property
    def numbered_peers(self) -> tuple[NodeAddress, ...]:
        """`peers`, if its positions are the ids of the nodes as far as this node can tell."""
        return self.peers if self._position == self.node_id else ()

    @property
    def others(self) -> tuple[NodeAddress, ...]:
        """The addresses of other nodes in its file."""
        return tuple(peer for peer in (*self.join, *self.peers) if peer != self.address)

    @property
    def endpoint(self) -> str:
        """The node's endpoint: the control endpoint of its shard 0."""
        return control_endpoint(self.host, self.base_port)

    def control_endpoint(self, shard: ShardId) -> str:
        """The address where a shard of this node answers control requests."""
        return control_endpoint(self.host, self.base_port, shard)


class NoAddress(ConfigError):
    """The machine lacks an address, a route or a name service, which may still come."""


def load_node_config(file: Path) -> NodeConfig:
    """Read a node's file. Its paths are returned as absolute paths.

    Raises `ConfigError`, also for a node that could be reached from another machine and has
    neither keys nor `insecure = true`.
    """
    return _node_config(_written_in_file(file), file)


def own_node_config(file: Path | None, environ: Mapping[str, str] | None = None) -> NodeConfig:
    """Read the settings of the node that this process runs or serves: its file, if it has one, and
    the environment, which wins. Raises `ConfigError`."""
    variables = _node_variables(os.environ if environ is None else environ)
    if file is None and not variables:
        raise ConfigError(
            "This node has no settings. Name its file with --config, or set variables such as"
            " AEGIS_PEERS and AEGIS_DATA."
        )
    return _node_config(({} if file is None else _written_in_file(file)) | variables, file)


def peers_in(environ: Mapping[str, str]) -> tuple[NodeAddress, ...]:
    """The `peers` of a node whose variables these are. Raises `ConfigError`."""
    name = variable_of("node.peers")
    if not environ.get(name):
        return ()
    peers: tuple[NodeAddress, ...] = _checked(
        _Written(PEERS.from_text(environ[name]), ENVIRONMENT, name), PEERS
    )
    return peers


def variable_of(key: str) -> str:
    """`node.tls.key` is `AEGIS_TLS__KEY`."""
    return "AEGIS_" + key.removeprefix("node.").replace(".", "__").upper()


def without_node_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The environment of a node that must follow its file alone."""
    return {name: text for name, text in environ.items() if _meant_key(name) is None}


def _meant_key(name: str) -> str | None:
    """The key of `[node]` that a variable sets, or would set if it were spelt right."""
    if not name.startswith("AEGIS_"):
        return None
    import difflib

    keys = {variable_of(key).removeprefix("AEGIS_"): key for key in _kinds(NodeConfig, "node")}
    word = re.sub("^NODE_+", "", name.removeprefix("AEGIS_").upper())
    close = difflib.get_close_matches(word, keys, n=1, cutoff=_MISSPELT)
    return keys[close[0]] if close else None


def _node_variables(environ: Mapping[str, str]) -> dict[str, _Written]:
    """An empty variable counts as not set, since templates cannot leave one out."""
    kinds = _kinds(NodeConfig, "node")
    written = {}
    for name, text in environ.items():
        if not text or (key := _meant_key(name)) is None:
            continue
        if name != variable_of(key):
            raise ConfigError(
                f"{ENVIRONMENT}: `{name}` is not a setting (did you mean `{variable_of(key)}`?)",
                file=ENVIRONMENT,
                key=name,
            )
        given = _Written(kinds[key].from_text(text), ENVIRONMENT, name)
        if kinds[key] is PATH:
            given = given._replace(value=os.path.abspath(_checked(given, PATH)))
        written[key] = given
    return written


def node_config_of(text: str, file: Path) -> NodeConfig:
    """The same as `load_node_config`, for a file that is still to be written with this text."""
    import tomllib

    pairs = _flatten(tomllib.loads(text), "")
    return _node_config({key: _Written(value, str(file), key) for key, value in pairs}, file)


def _node_config(written: dict[str, _Written], file: Path | None) -> NodeConfig:
    if not written:
        raise ConfigError(f"{file}: there are no settings in it; a node needs `[node]`.")
    config = _build(NodeConfig, "node", written | _found_out(written, file))
    if config.shards == _AUTO:
        shards = sizing.shards_for(ControlGroup().cores(), config.memory_limit)
        config = replace(config, shards=shards)
    if not config.kafka_enabled:
        config = replace(config, kafka=None, kafka_listeners=())
    sources = " and ".join(dict.fromkeys(given.source for given in written.values()))
    _check_ports(config, sources)
    _check_security(config, sources)
    _check_gateways(config, sources)
    folder = Path() if file is None else file.parent
    security = _with_paths_from(folder, config.security)
    tls = _with_paths_from(folder, config.tls)
    # Release 0.1.0 used "~" as the name of a folder. A node that has its log there keeps it.
    literal = folder / str(written["node.data"].value)
    data = literal if literal.is_dir() else folder / config.data
    secret_file = config.secret_file and Path(os.path.abspath(folder / config.secret_file))
    data = Path(os.path.abspath(data))
    return replace(config, data=data, security=security, tls=tls, secret_file=secret_file)


def _found_out(written: dict[str, _Written], file: Path | None) -> dict[str, _Written]:
    """Return the defaults that let all nodes have the same settings. Raises `ConfigError`."""
    kinds = _kinds(NodeConfig, "node")
    source = next(iter(written.values())).source

    def given(name: str) -> Any:
        key = f"node.{name}"
        return _checked(written[key], kinds[key]) if key in written else None

    host = given("host")
    port = given("base_port")
    found = dict[str, object]()
    peers = given("peers") or ()
    others = given("join") or ()
    fitting = [it for it in peers if host in (None, it.host) and port in (None, it.base_port)]
    is_remote = not all(is_loopback(peer.host) for peer in (*peers, *others))
    if host is None and is_remote and any(map(given, ("secret", "secret_file", "insecure"))):
        fitting = [peer for peer in fitting if is_this_machine(peer.host)]
        host = fitting[0].host if fitting else _own_address((*peers, *others), source)
        if _ip(host) is None:  # a machine's own name often leads to its loopback address there
            found["bind"] = "::" if any(map(_has_only_ipv6, (*peers, *others))) else "0.0.0.0"
    elif host is None:
        host = "127.0.0.1"
        fitting = [peer for peer in fitting if peer.host == host]
    if len(fitting) > 1:
        missing = "base_port" if len({peer.host for peer in fitting}) == 1 else "host"
        raise ConfigError(
            f"{source}: `node.{missing}` is missing, and several of `node.peers` are on this"
            f" machine: {', '.join(map(str, fitting))}. Set it, or {variable_of(missing)}.",
            file=source,
            key=f"node.{missing}",
        )
    port = port or (fitting[0].base_port if fitting else BASE_PORT_DEFAULT)
    found |= {"host": host, "base_port": port, "name": default_name(host, port)}
    found["log_to_stderr"] = file is None
    defaults = {f"node.{name}": _Written(value, source, name) for name, value in found.items()}
    return {key: value for key, value in defaults.items() if key not in written}


def _has_only_ipv6(peer: NodeAddress) -> bool:
    addresses = [address for address in addresses_of_name(peer.host) if not is_loopback(address)]
    return bool(addresses) and all(":" in address for address in addresses)


def _own_address(peers: tuple[NodeAddress, ...], source: str) -> str:
    """Return the address of a machine that is not among its peers."""
    for peer in peers:
        if (address := address_towards(*peer)) is not None:
            return address
    raise NoAddress(
        f"{source}: `node.host` is missing. None of `node.peers` is this machine, and it has no"
        " route to any of them. Check their names, or set it, or AEGIS_HOST.",
        file=source,
        key="node.host",
    )


def default_name(host: str, port: int) -> str:
    """Machines from one image have one host name, so a new node is named after its address."""
    label = host.partition(".")[0] if _ip(host) is None else f"node-{re.sub('[.:%]+', '-', host)}"
    return label[:57] if port == BASE_PORT_DEFAULT else f"{label[:57]}-{port}"


def _with_paths_from(folder: Path, table: Table) -> Table:
    """Resolve the paths in a table relative to the folder of its file."""
    paths = [getattr(table, item.name) for item in fields(table)]  # type: ignore[arg-type]
    return type(table)(*(path and Path(os.path.abspath(folder / path)) for path in paths))


def _check_security(config: NodeConfig, file: str) -> None:
    """Check that all keys are given or none, and that a node without keys is only reachable from
    this machine."""
    security = config.security
    given = {"key": security.key, "peers": security.peers, "clients": security.clients}
    missing = [name for name, path in given.items() if path is None]
    if config.has_secret and security != NodeSecurity():
        raise ConfigError(
            f"{file}: this node has both a secret and `[node.security]`. Remove one of them.",
            file=str(file),
            key="node.security",
        )
    if 0 < len(missing) < len(given):
        names = ", ".join(f"`node.security.{name}`" for name in missing)
        raise ConfigError(
            f"{file}: {names} is missing; `[node.security]` takes a key, the peers' and the"
            " clients' public keys together",
            file=str(file),
            key=f"node.security.{missing[0]}",
        )
    if config.has_keys or config.insecure:
        return
    allowed = (
        "an address in 127.0.0.0/8 or ::1, because this node has no keys. To be reached from other"
        " machines give it a `secret` (`aegis keys secret`) or `[node.security]`, or,"
        " where everybody on"
        " the network may read and write everything, say `insecure = true`"
    )
    if not is_loopback(config.listens_at):
        key = "node.host" if config.bind is None else "node.bind"
        raise _refusal(_Written(config.listens_at, str(file), key), allowed)
    for peer in config.others:
        if not is_loopback(peer.host):
            key = "node.join" if peer in config.join else "node.peers"
            raise _refusal(_Written(str(peer), str(file), key), allowed)


def _check_gateways(config: NodeConfig, file: str) -> None:
    """Check that the gateways have the keys they need, and that other machines reach them only if
    clients log in over TLS, or if the file allows it."""
    tls = config.tls
    if (tls.certificate or tls.key or tls.clients) and not (tls.certificate and tls.key):
        raise ConfigError(
            f"{file}: `[node.tls]` takes a certificate and its key together; one is missing",
            file=str(file),
            key="node.tls",
        )
    if config.kafka_listeners and config.kafka is None:
        raise ConfigError(
            f"{file}: `node.kafka` is missing; `node.kafka_listeners` adds addresses to that one",
            file=str(file),
            key="node.kafka",
        )
    for name, served_at in config.gateway_addresses:
        users = "http_users" if name == "http" else "kafka_users"
        has_tls_proxy = name == "http" and (config.http_public_url or "").startswith("https:")
        has_tls = tls.certificate or has_tls_proxy
        is_guarded = name == "http_metrics" or (getattr(config, users) and has_tls)
        guard = f" let clients authenticate over TLS (`{users} = true` and `[node.tls]`), or,"
        if config.security.key is not None and config.security.gateway is None:
            raise ConfigError(
                f"{file}: `node.security.gateway` is missing; `node.{name}` needs it, because this"
                " node has keys: the key pair of a client that every node accepts",
                file=str(file),
                key="node.security.gateway",
            )
        if not (is_loopback(served_at.host) or is_guarded or config.insecure):
            allowed = (
                f"an address in 127.0.0.0/8 or ::1. To be reached from other machines,{guard} where"
                " everybody on the network may read and write everything, say `insecure = true`"
            )
            if name == "http":
                allowed += ". `http_metrics` offers only metrics and health to the network"
            raise _refusal(_Written(str(served_at), str(file), f"node.{name}"), allowed)


def _check_ports(config: NodeConfig, file: str) -> None:
    """Check that this node is among its peers, and that the ports of nodes do not overlap."""
    span = port_span(config.shards)
    if not (config.peers or config.join):
        raise ConfigError(
            f"{file}: `node.peers` is missing; allowed: {PEERS.allowed}. A node that is added to a"
            f" cluster has `node.join` instead: {JOIN.allowed}",
            file=str(file),
            key="node.peers",
        )
    may_be_new = config.has_secret or config.insecure
    if config.address not in config.peers and not config.join and not may_be_new:
        raise _refusal(
            _Written([str(peer) for peer in config.peers], str(file), "node.peers"),
            f"a list with this node's own address in it, {config.address}. A node that is added to"
            " a cluster has `node.join` instead",
        )
    if config.base_port + span - 1 > PORT_MAX:
        allowed = f"at most {PORT_MAX - span + 1}: {config.shards} shards take {span} ports"
        raise _refusal(_Written(config.base_port, str(file), "node.base_port"), allowed)
    for peer in config.others:
        if peer.host == config.host and 0 < abs(peer.base_port - config.base_port) < span:
            allowed = f"at least {span} away from {peer}: {config.shards} shards take {span} ports"
            raise _refusal(_Written(config.base_port, str(file), "node.base_port"), allowed)


# Layers


class _Written(NamedTuple):
    """A value as it was written, with its source."""

    value: object
    source: str
    """A file's path, "environment" or "arguments"."""
    key: str
    """The key as it is written there."""


def _written_in_file(file: Path) -> dict[str, _Written]:
    import tomllib  # most applications have no file

    try:
        # Editors on Windows may write a byte order mark.
        content = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}", file=str(file)) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"{file}: is not a TOML file: {error}", file=str(file)) from error
    return {key: _Written(value, str(file), key) for key, value in _flatten(content, "")}


def _flatten(content: Mapping[str, object], prefix: str) -> Iterator[tuple[str, object]]:
    for key, value in content.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _written_in_environment(environ: Mapping[str, str]) -> dict[str, _Written]:
    """`AEGIS_STREAMING__CONSUMER__MAX_POLL_RECORDS` is `streaming.consumer.max_poll_records`."""
    kinds = _kinds(StreamingConfig, "streaming")
    written = {}
    for name, text in environ.items():
        if name.startswith(ENVIRONMENT_PREFIX):
            key = name.removeprefix("AEGIS_").replace("__", ".").lower()
            value = kinds[key].from_text(text) if key in kinds else text
            written[key] = _Written(value, ENVIRONMENT, name)
    return written


def _key(item: Field[Any]) -> str:
    return item.metadata.get("key") or item.name


def _kinds(of: type[Any], prefix: str) -> dict[str, Kind]:
    """Every dotted key of a table and of the tables in it."""
    kinds: dict[str, Kind] = {}
    for item in fields(of):
        if inner := item.metadata.get("table"):
            kinds |= _kinds(inner, f"{prefix}.{item.name}")
        else:
            kinds[f"{prefix}.{_key(item)}"] = item.metadata["kind"]
    return kinds


def _build(of: type[Table], prefix: str, written: Mapping[str, _Written]) -> Table:
    kinds = _kinds(of, prefix)
    for key, given in written.items():
        if key not in kinds:
            raise _unknown(given, key, kinds)
    return _fill(of, prefix, written)


def _fill(of: type[Table], prefix: str, written: Mapping[str, _Written]) -> Table:
    assert is_dataclass(of)
    values: dict[str, Any] = {}
    for item in fields(of):
        key = f"{prefix}.{_key(item)}"
        if inner := item.metadata.get("table"):
            values[item.name] = _fill(inner, key, written)
        elif key in written:
            values[item.name] = _checked(written[key], item.metadata["kind"])
        elif item.default is MISSING:
            source = next(iter(written.values())).source if written else "the file"
            allowed = item.metadata["kind"].allowed
            name = variable_of(key) if source == ENVIRONMENT else key
            raise ConfigError(
                f"{source}: `{name}` is missing; allowed: {allowed}",
                file=source, key=key, allowed=allowed,
            )  # fmt: skip
    return of(**values)


def _checked(written: _Written, kind: Kind) -> Any:
    try:
        return kind.parse(written.value)
    except TwoReadings as error:
        raise _refusal(written, f"{kind.allowed}. {error}") from error
    except (ValueError, TypeError) as error:
        raise _refusal(written, kind.allowed) from error


def _refusal(written: _Written, allowed: str) -> ConfigError:
    return ConfigError(
        f"{written.source}: `{written.key}` is {shown(written.value)}; allowed: {allowed}",
        file=written.source,
        key=written.key,
        value=written.value,
        allowed=allowed,
    )


def _unknown(written: _Written, key: str, kinds: Mapping[str, Kind]) -> ConfigError:
    import difflib

    close = difflib.get_close_matches(key, kinds, n=1)
    guess = f" (did you mean `{close[0]}`?)" if close else ""
    allowed = ", ".join(f"`{name}`" for name in kinds)
    if close and kinds[close[0]] is HIDDEN:
        written = written._replace(value="…")
    return ConfigError(
        f"{written.source}: `{written.key}` = {shown(written.value)} is not a setting{guess}; "
        f"allowed: {allowed}",
        file=written.source,
        key=written.key,
        value=written.value,
        allowed=list(kinds),
    )
