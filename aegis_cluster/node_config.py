"""The settings of a node, from its file or the environment; see `config`, which clients load."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from aegis_cluster import limits
from aegis_cluster.basics.options import (
    BOOLEAN,
    duration,
    integer,
    one_of,
    setting,
    size,
)
from aegis_cluster.basics.text.web_addresses import NETWORKS, ORIGINS, PUBLIC_URL
from aegis_cluster.config import (
    BASE_PORT_DEFAULT,
    BASE_PORT_MIN,
    ENVIRONMENT,
    FIRST_JOIN,
    GROUP_RETENTION,
    HIDDEN,
    PARTITIONS,
    PATH,
    PORT_MAX,
    TYPO_SIMILARITY_MIN,
    HostPort,
    KafkaListener,
    NodeAddress,
    RawSetting,
    Table,
    build_table,
    checked_value,
    control_endpoint,
    flatten,
    ip_of,
    is_loopback,
    is_wildcard,
    kinds_of,
    locally_reachable,
    port_span,
    refusal_of,
    variable_of,
    written_in_file,
)
from aegis_cluster.errors import ConfigError
from aegis_cluster.host import sizing
from aegis_cluster.host.control_group import Cgroup
from aegis_cluster.host.this_machine import address_towards, addresses_of_name, is_this_machine
from aegis_cluster.ids import NodeId, ShardId
from aegis_cluster.node_options import (
    AUTO_SHARDS,
    BIND,
    GATEWAY_NAMES,
    HOST,
    JOIN,
    LISTENERS,
    NODE_NAME,
    PEERS,
    REACHED_AT,
    REMOTE_STORAGE,
    SERVED_AT,
    SHARDS,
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
    group_retention_ms: int | None = setting(GROUP_RETENTION, default=None, key="group_retention")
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
    """Whether these clients must log in even if the node has no keys; see `asks_login`."""
    kafka_first_join_ms: int = setting(FIRST_JOIN, default=500, key="kafka_first_join")
    """How long an empty consumer group waits for more members before it assigns partitions."""
    http: HostPort | None = setting(SERVED_AT, default=None)
    """The address at which it serves HTTP; None: it does not."""
    tls: NodeTls = field(default_factory=NodeTls, metadata={"table": NodeTls})
    kafka_create_topics: bool = setting(BOOLEAN, default=True)
    """Whether a topic is created when a client of Kafka names it."""
    kafka_partitions: int = setting(PARTITIONS, default=limits.KAFKA_PARTITIONS_DEFAULT)
    """The partitions of a topic that such a client creates without giving a number."""
    kafka_listeners: tuple[KafkaListener, ...] = setting(LISTENERS, default=())
    """More addresses for these clients, beside `kafka`."""
    rack: str | None = setting(NODE_NAME, default=None)
    """The node's failure domain, such as a rack or a zone. Replicas spread over racks."""
    join: tuple[NodeAddress, ...] = setting(JOIN, default=())
    """Base addresses of any nodes of the cluster; one that runs is enough."""
    id: int | None = setting(integer(1, limits.NODE_ID_MAX), default=None)
    """The id that the cluster has given it, for the case that its directory is lost."""
    http_users: bool = setting(BOOLEAN, default=False)
    """Whether clients of HTTP must log in even if the node has no keys; see `asks_login`."""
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
    """The memory that all processes of the node may use together; None: its control group's
    limit."""
    leader_return_ms: int | None = setting(
        duration(1_000, 3_600_000), default=None, key="leader_return"
    )
    """How long a replica that is back must keep up before it leads again; None: 5 s."""
    log_format: str = setting(one_of("text", "json"), default="text")
    secret: str | None = setting(HIDDEN, default=None)  # errors never show its value
    """The cluster's secret, from which all its keys follow; see `security.secret`."""
    secret_file: Path | None = setting(PATH, default=None)
    """A file with that secret, unless `secret` is set."""
    kafka_enabled: bool = setting(BOOLEAN, default=True)
    """False: `kafka` and `kafka_listeners` are ignored, for templates that cannot omit them."""
    remote_storage: str | None = setting(REMOTE_STORAGE, default=None)
    """The object store, or the shared directory, to which tiered topics move their old records."""
    without_login: tuple[str, ...] = setting(GATEWAY_NAMES, default=())
    """The listeners at which clients need no login, and may then do everything."""

    @property
    def memory_limit(self) -> int | None:
        """`memory`, or the limit of this process's control group if that is lower."""
        return min(filter(None, (self.memory_bytes, Cgroup().memory_bytes())), default=None)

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
        """The node's base address."""
        return NodeAddress(self.host, self.base_port)

    @property
    def listens_at(self) -> str:
        """The host at which it listens."""
        return self.host if self.bind is None else self.bind

    @property
    def kafka_reached_at(self) -> HostPort | None:
        """The address at which Kafka clients reach it; None: it serves none."""
        return self.kafka and (self.kafka_advertised or self._default_advertised(self.kafka))

    @property
    def advertised_listeners(self) -> dict[str, HostPort]:
        """The address at which clients reach each of `kafka_listeners`, by its name."""
        return {
            name: advertised or self._default_advertised(address)
            for name, address, advertised in self.kafka_listeners
        }

    def _default_advertised(self, address: HostPort) -> HostPort:
        """The address that clients get for a listener that advertises nothing else."""
        if (address.host, self.host) == ("0.0.0.0", "::1"):  # it listens at no address of IPv6
            return locally_reachable(address)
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

    def asks_login(self, gateway: str) -> bool:
        """Whether all clients of "kafka" or "http" must log in, whatever the ACLs say.

        Otherwise, a node with keys still admits them only if ACLs name the user `ANONYMOUS`.
        """
        if gateway in self.without_login:
            return False
        is_remote = any(
            key.removesuffix("_listeners") == gateway and not is_loopback(address.host)
            for key, address in self.gateway_addresses
        )
        is_wanted = self.kafka_users if gateway == "kafka" else self.http_users
        return is_wanted or (self.has_keys and is_remote and not self.insecure)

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
        """`peers`, if its positions are the ids of the nodes as far as this node knows."""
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
    return _node_config(written_in_file(file), file)


def own_node_config(file: Path | None, environ: Mapping[str, str] | None = None) -> NodeConfig:
    """Read the settings of the node that this process runs or serves: its file, if it has one, and
    the environment, which wins. Raises `ConfigError`."""
    variables = _node_variables(os.environ if environ is None else environ)
    if file is None and not variables:
        raise ConfigError(
            "This node has no settings. Name its file with --config, or set variables such as"
            " AEGIS_PEERS and AEGIS_DATA."
        )
    return _node_config(({} if file is None else written_in_file(file)) | variables, file)


def peers_in(environ: Mapping[str, str]) -> tuple[NodeAddress, ...]:
    """The `peers` of a node whose variables these are. Raises `ConfigError`."""
    name = variable_of("node.peers")
    if not environ.get(name):
        return ()
    peers: tuple[NodeAddress, ...] = checked_value(
        RawSetting(PEERS.from_text(environ[name]), ENVIRONMENT, name), PEERS
    )
    return peers


def without_node_settings(environ: Mapping[str, str]) -> dict[str, str]:
    """The environment of a node that must follow its file alone."""
    return {name: text for name, text in environ.items() if _meant_key(name) is None}


def _meant_key(name: str) -> str | None:
    """The key of `[node]` that a variable sets, or would set if it were spelt right."""
    if not name.startswith("AEGIS_"):
        return None
    import difflib

    keys = {variable_of(key).removeprefix("AEGIS_"): key for key in kinds_of(NodeConfig, "node")}
    word = re.sub("^NODE_+", "", name.removeprefix("AEGIS_").upper())
    close = difflib.get_close_matches(word, keys, n=1, cutoff=TYPO_SIMILARITY_MIN)
    return keys[close[0]] if close else None


def _node_variables(environ: Mapping[str, str]) -> dict[str, RawSetting]:
    """An empty variable counts as not set, since templates cannot leave one out."""
    kinds = kinds_of(NodeConfig, "node")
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
        given = RawSetting(kinds[key].from_text(text), ENVIRONMENT, name)
        if kinds[key] is PATH:
            given = given._replace(value=os.path.abspath(checked_value(given, PATH)))
        written[key] = given
    return written


def node_config_of(text: str, file: Path) -> NodeConfig:
    """Load settings as `load_node_config` does, for a file that is still to be written with this
    text."""
    import tomllib

    pairs = flatten(tomllib.loads(text), "")
    return _node_config({key: RawSetting(value, str(file), key) for key, value in pairs}, file)


def _node_config(written: dict[str, RawSetting], file: Path | None) -> NodeConfig:
    if not written:
        raise ConfigError(f"{file}: there are no settings in it; a node needs `[node]`.")
    config = build_table(NodeConfig, "node", written | _inferred_defaults(written, file))
    if config.shards == AUTO_SHARDS:
        shards = sizing.shards_for(Cgroup().cores(), config.memory_limit)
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


def _inferred_defaults(written: dict[str, RawSetting], file: Path | None) -> dict[str, RawSetting]:
    """Return the defaults that let all nodes have the same settings. Raises `ConfigError`."""
    kinds = kinds_of(NodeConfig, "node")
    source = next(iter(written.values())).source

    def given(name: str) -> Any:
        key = f"node.{name}"
        return checked_value(written[key], kinds[key]) if key in written else None

    host = given("host")
    port = given("base_port")
    found = dict[str, object]()
    peers = given("peers") or ()
    others = given("join") or ()
    fitting = [
        peer for peer in peers if host in (None, peer.host) and port in (None, peer.base_port)
    ]
    is_remote = not all(is_loopback(peer.host) for peer in (*peers, *others))
    if host is None and is_remote and any(map(given, ("secret", "secret_file", "insecure"))):
        fitting = [peer for peer in fitting if is_this_machine(peer.host)]
        host = fitting[0].host if fitting else _own_address((*peers, *others), source)
        if ip_of(host) is None:  # a machine's own name often leads to its loopback address there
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
    defaults = {f"node.{name}": RawSetting(value, source, name) for name, value in found.items()}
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
    label = host.partition(".")[0] if ip_of(host) is None else f"node-{re.sub('[.:%]+', '-', host)}"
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
        raise refusal_of(RawSetting(config.listens_at, str(file), key), allowed)
    for peer in config.others:
        if not is_loopback(peer.host):
            key = "node.join" if peer in config.join else "node.peers"
            raise refusal_of(RawSetting(str(peer), str(file), key), allowed)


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
        gateway = name.removesuffix("_listeners")
        has_tls_proxy = name == "http" and (config.http_public_url or "").startswith("https:")
        has_tls = tls.certificate or has_tls_proxy
        is_guarded = name == "http_metrics" or (config.asks_login(gateway) and has_tls)
        keys = "" if config.has_keys else "a `secret` and "
        guard = f" let clients authenticate over TLS ({keys}`[node.tls]`), or,"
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
            raise refusal_of(RawSetting(str(served_at), str(file), f"node.{name}"), allowed)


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
        raise refusal_of(
            RawSetting([str(peer) for peer in config.peers], str(file), "node.peers"),
            f"a list with this node's own address in it, {config.address}. A node that is added to"
            " a cluster has `node.join` instead",
        )
    if config.base_port + span - 1 > PORT_MAX:
        allowed = f"at most {PORT_MAX - span + 1}: {config.shards} shards take {span} ports"
        raise refusal_of(RawSetting(config.base_port, str(file), "node.base_port"), allowed)
    for peer in config.others:
        if peer.host == config.host and 0 < abs(peer.base_port - config.base_port) < span:
            allowed = f"at least {span} away from {peer}: {config.shards} shards take {span} ports"
            raise refusal_of(RawSetting(config.base_port, str(file), "node.base_port"), allowed)
