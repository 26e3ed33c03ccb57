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
from dataclasses import MISSING, Field, dataclass, field, fields, is_dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from aegis_cluster import limits
from aegis_cluster.basics.options import (
    ANY_DURATION,
    BOOLEAN,
    OptionKind,
    duration,
    integer,
    list_from_text,
    non_blank_text,
    one_of,
    or_unlimited,
    setting,
    size,
)
from aegis_cluster.basics.project import PROJECT_FILE, project_directory
from aegis_cluster.basics.quantities import AmbiguousValue, format_value
from aegis_cluster.basics.quantities import parse_duration as parse_duration
from aegis_cluster.basics.quantities import parse_size as parse_size
from aegis_cluster.errors import ConfigError

ENVIRONMENT_PREFIX: Final = "AEGIS_STREAMING__"
SECRET_VARIABLE: Final = "AEGIS_SECRET"
BASE_PORT_DEFAULT: Final = 7_100
ENVIRONMENT: Final = "environment"
"""The source of a value that is in no file."""
TYPO_SIMILARITY_MIN: Final = 0.8
"""A variable that resembles a setting's this much is refused. Others belong to somebody else:
Kubernetes gives every pod `AEGIS_PORT` if there is a service `aegis`."""

Table = TypeVar("Table")


# Tables: aegis.toml


@dataclass(frozen=True, slots=True)
class ConsumerSettings:
    """`[streaming.consumer]`: the defaults of subscribers."""

    max_poll_records: int = setting(integer(1, limits.BATCH_RECORDS_MAX), default=500)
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


PARTITIONS: Final = integer(1, limits.TOPIC_PARTITIONS_MAX)
FIRST_JOIN: Final = duration(0, 60_000)
"""The wait for further members before a new Kafka group's first rebalance."""
GROUP_RETENTION: Final = or_unlimited(duration(1_000, 3_650 * 86_400_000))


@dataclass(frozen=True, slots=True)
class KafkaSettings:
    """`[streaming.kafka]`: how an in-process broker serves Kafka clients. The keys mean what
    those of a node's file do."""

    create_topics: bool = setting(BOOLEAN, default=True)
    partitions: int = setting(PARTITIONS, default=limits.KAFKA_PARTITIONS_DEFAULT)
    first_join_ms: int = setting(FIRST_JOIN, default=0, key="first_join")


def _path(value: object) -> Path:
    if "\0" in str(value):
        raise ValueError(value)
    return value if isinstance(value, Path) else Path(_from_home(non_blank_text(value)))


def _from_home(path: str) -> str:
    """Replaces `~` by the home directory. Raises `ValueError` for an unknown user."""
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        raise ValueError(path)
    return expanded


class SecretText(str):
    """A text that no `repr` shows."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


HIDDEN: Final = OptionKind("text, in quotes", SecretText)
"""Takes any value, because a refusal would show it. `security.secret` checks it."""
PATH: Final = OptionKind('a path, in quotes; "~" is the home directory', _path)


def _place(value: object) -> Path | str:
    if isinstance(value, str) and re.search(r"://|:\d", value):
        return value
    return _path(value)


PLACE: Final = OptionKind('a directory, or addresses such as "tcp://10.0.0.1:7101"', _place)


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
    """The credential that `aegis keys issue` has printed, in the place of `key` and `servers`."""
    credential_file: Path | None = setting(PATH, default=None)
    secret: str | None = setting(HIDDEN, default=None)
    """The cluster's secret, which makes the client an administrator."""
    secret_file: Path | None = setting(PATH, default=None)


@dataclass(frozen=True, slots=True)
class StreamingConfig:
    """`[streaming]` of `aegis.toml`: the configured defaults of topics and clients."""

    bootstrap: Path | str | None = setting(PLACE, default=None)
    """Where the project's data is: a directory, `nodes`, or the addresses of a cluster."""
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

    file: None: the project's `aegis.toml`, if it has one. A file that is named must exist.
    arguments: dotted keys as in the file ("streaming.consumer.max_poll_records"). None values are
        ignored, so that a caller can pass its options as they are.

    Raises `ConfigError`.
    """
    layers: dict[str, RawSetting] = {}
    if file is None and os.path.exists(found := project_directory() / PROJECT_FILE):
        file = found
    if file is not None:
        layers |= _with_paths_of(file, written_in_file(file))
    environ = os.environ if environ is None else environ
    given = {
        key: RawSetting(value, "arguments", key)
        for key, value in (arguments or {}).items()
        if value is not None
    }
    for layer in (_short_variables(environ), _written_in_environment(environ), given):
        if (
            layer.keys() & _AUTH_SETTINGS
        ):  # a secret here must not lose against an earlier credential
            layers = {key: value for key, value in layers.items() if key not in _AUTH_SETTINGS}
        if layer.keys() & _CREDENTIALS:  # nor a credential against an administrator's key files
            layers = {key: value for key, value in layers.items() if key not in _KEY_FILES}
        layers |= layer
    config = build_table(StreamingConfig, "streaming", layers)
    if (config.security.key is None) != (config.security.servers is None):
        raise ConfigError(
            "`streaming.security.key` and `streaming.security.servers` belong together: the"
            " client's own key pair, and the public keys of the nodes. One of them is missing.",
            key="streaming.security",
        )
    return config


_AUTH_SETTINGS: Final = {
    f"streaming.security.{name}": f"AEGIS_{name.upper()}"
    for name in ("credential", "credential_file", "secret", "secret_file")
}
"""The settings by which a client proves who it is, with their short environment variables."""
_CREDENTIALS: Final = {"streaming.security.credential", "streaming.security.credential_file"}
_KEY_FILES: Final = {"streaming.security.key", "streaming.security.servers"}


def _short_variables(environ: Mapping[str, str]) -> dict[str, RawSetting]:
    return {
        key: RawSetting(environ[name], ENVIRONMENT, name)
        for key, name in _AUTH_SETTINGS.items()
        if environ.get(name)
    }


def _with_paths_of(file: Path, written: dict[str, RawSetting]) -> dict[str, RawSetting]:
    """Resolve the paths in a file relative to that file."""
    kinds = kinds_of(StreamingConfig, "streaming")
    resolved = dict(written)
    for key, given in written.items():
        if kinds.get(key) in (PATH, PLACE):
            value = checked_value(given, kinds[key])
            if isinstance(value, Path):
                resolved[key] = given._replace(value=file.parent / value)
    return resolved


# Addresses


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
    """Another address for Kafka clients. A client that comes through it gets the addresses
    that the listeners of this name have on all nodes."""

    name: str
    address: HostPort
    advertised: HostPort | None = None


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


PORTS_PER_SHARD: Final = 10
"""The ports reserved for each shard, which is one worker process of a node."""
_VIEW = 0
_CONTROL = 1
_DATA = 2
_PEERS = 3
BASE_PORT_MIN: Final = 1_024
PORT_MAX: Final = 65_535


def view_endpoint(host: str, base_port: int) -> str:
    """The address where a node's supervisor replicates the cluster view: the table of nodes and
    leases.
    """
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


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """The IP address in `host`; None for a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Whether this host is this machine: 127.0.0.0/8, ::1 or localhost.

    Any other name counts as another machine, because its address may change.
    """
    address = ip_of(host)
    return host == "localhost" if address is None else address.is_loopback


def is_wildcard(host: str) -> bool:
    """Whether this stands for all addresses of this machine, 0.0.0.0 or ::."""
    address = ip_of(host)
    return address is not None and address.is_unspecified


def locally_reachable(address: HostPort) -> HostPort:
    """The address at which programs of this machine reach what listens at `address`."""
    return address._replace(host="127.0.0.1") if is_wildcard(address.host) else address


def host_of(endpoint: str) -> str | None:
    """The host of a `tcp://` endpoint; None for other transports, which stay in the process."""
    if not endpoint.startswith("tcp://"):
        return None
    return endpoint.removeprefix("tcp://").rpartition(":")[0].strip("[]")


# Layers


class RawSetting(NamedTuple):
    """A value as it was written, with its source."""

    value: object
    source: str
    """A file's path, "environment" or "arguments"."""
    key: str
    """The key as it is written there."""


def written_in_file(file: Path) -> dict[str, RawSetting]:
    import tomllib  # most applications have no file

    try:
        # Editors on Windows may write a byte order mark.
        content = tomllib.loads(file.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}", file=str(file)) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ConfigError(f"{file}: is not a TOML file: {error}", file=str(file)) from error
    return {key: RawSetting(value, str(file), key) for key, value in flatten(content, "")}


def flatten(content: Mapping[str, object], prefix: str) -> Iterator[tuple[str, object]]:
    for key, value in content.items():
        if isinstance(value, dict):
            yield from flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _written_in_environment(environ: Mapping[str, str]) -> dict[str, RawSetting]:
    """`AEGIS_STREAMING__CONSUMER__MAX_POLL_RECORDS` is `streaming.consumer.max_poll_records`."""
    kinds = kinds_of(StreamingConfig, "streaming")
    written = {}
    for name, text in environ.items():
        if name.startswith(ENVIRONMENT_PREFIX):
            key = name.removeprefix("AEGIS_").replace("__", ".").lower()
            value = kinds[key].from_text(text) if key in kinds else text
            written[key] = RawSetting(value, ENVIRONMENT, name)
    return written


def _key(item: Field[Any]) -> str:
    return item.metadata.get("key") or item.name


def kinds_of(of: type[Any], prefix: str) -> dict[str, OptionKind]:
    """Every dotted key of a table and of the tables in it."""
    kinds: dict[str, OptionKind] = {}
    for item in fields(of):
        if inner := item.metadata.get("table"):
            kinds |= kinds_of(inner, f"{prefix}.{item.name}")
        else:
            kinds[f"{prefix}.{_key(item)}"] = item.metadata["kind"]
    return kinds


def build_table[Table](of: type[Table], prefix: str, written: Mapping[str, RawSetting]) -> Table:
    kinds = kinds_of(of, prefix)
    for key, given in written.items():
        if key not in kinds:
            raise _unknown(given, key, kinds)
    return _fill(of, prefix, written)


def _fill[Table](of: type[Table], prefix: str, written: Mapping[str, RawSetting]) -> Table:
    assert is_dataclass(of)
    values: dict[str, Any] = {}
    for item in fields(of):
        key = f"{prefix}.{_key(item)}"
        if inner := item.metadata.get("table"):
            values[item.name] = _fill(inner, key, written)
        elif key in written:
            values[item.name] = checked_value(written[key], item.metadata["kind"])
        elif item.default is MISSING:
            source = next(iter(written.values())).source if written else "the file"
            allowed = item.metadata["kind"].allowed
            name = variable_of(key) if source == ENVIRONMENT else key
            raise ConfigError(
                f"{source}: `{name}` is missing; allowed: {allowed}",
                file=source, key=key, allowed=allowed,
            )  # fmt: skip
    return of(**values)


def checked_value(written: RawSetting, kind: OptionKind) -> Any:
    try:
        return kind.parse(written.value)
    except AmbiguousValue as error:
        raise refusal_of(written, f"{kind.allowed}. {error}") from error
    except (ValueError, TypeError) as error:
        is_split = written.source == ENVIRONMENT and kind.from_text is list_from_text
        hint = ". A variable has commas between the items, and no brackets or quotes" * is_split
        raise refusal_of(written, kind.allowed + hint) from error


def refusal_of(written: RawSetting, allowed: str) -> ConfigError:
    return ConfigError(
        f"{written.source}: `{written.key}` is {format_value(written.value)}; allowed: {allowed}",
        file=written.source,
        key=written.key,
        value=written.value,
        allowed=allowed,
    )


def _unknown(written: RawSetting, key: str, kinds: Mapping[str, OptionKind]) -> ConfigError:
    import difflib

    close = difflib.get_close_matches(key, kinds, n=1)
    guess = f" (did you mean `{close[0]}`?)" if close else ""
    allowed = ", ".join(f"`{name}`" for name in kinds)
    if close and kinds[close[0]] is HIDDEN:
        written = written._replace(value="…")
    return ConfigError(
        f"{written.source}: `{written.key}` = {format_value(written.value)} is not a setting"
        f"{guess}; allowed: {allowed}",
        file=written.source,
        key=written.key,
        value=written.value,
        allowed=list(kinds),
    )


def variable_of(key: str) -> str:
    """`node.tls.key` is `AEGIS_TLS__KEY`."""
    return "AEGIS_" + key.removeprefix("node.").replace(".", "__").upper()
