"""Writes and reads `nodes/*.toml`, the nodes of the local cluster.

The idea: the files define the cluster. `cluster up` writes them only if there are none, so users
can read and change them. Later options must agree with them, but may add what they lack: keys,
remote storage, and gateways. Only how Kafka clients create topics can be changed.

The rule it protects: all files describe one cluster. The ids of its initial members follow from the
list of peers, so two files with different lists would give one node two ids.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import limits
from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.config import BASE_PORT_MIN, PORT_MAX, HostPort, NodeAddress, port_span
from aegis_cluster.errors import ConfigError, NotReady, StorageFailed
from aegis_cluster.host import owners, system
from aegis_cluster.host.replacing import replacing
from aegis_cluster.node.directory.address_file import read_address_book
from aegis_cluster.node.directory.identity import (
    IDENTITY_NAME,
    require_no_restore,
    with_stored_node_id,
)
from aegis_cluster.node.directory.removal import is_removed
from aegis_cluster.node.directory.secured import is_secured
from aegis_cluster.node.local_cluster.local_keys import (
    KEYS_DIRECTORY,
    NODE_KEY,
    key_settings,
    write_keys,
)
from aegis_cluster.node.local_cluster.toml_text import with_settings
from aegis_cluster.node_config import NodeConfig, load_node_config, node_config_of
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from pathlib import Path

NODES_DEFAULT: Final = 3
BASE_PORT_DEFAULT: Final = 7000
PORTS_PER_NODE: Final = 100

_CONTENT: Final = """\
# {node.name} of the local cluster. Written by `aegis cluster up`; yours to change while it is down.
[node]
name = "{node.name}"
host = "127.0.0.1"
base_port = {node.base_port}            # shard s: + 10 s and + 1 (control), + 2 (data), + 3 (peers)
data = {data}     # relative to this file
shards = {node.shards}                  # processes of this node; one per core is a good number
peers = [{peers}]
durability = "fsync"        # or "memory": acknowledged by a majority's memory, like most peers
"""

_ADDED: Final = """\
# {name} of the local cluster. Written by `aegis node add`; yours to change while it is down.
[node]
"""
_NOT_INHERITED: Final = (
    *("name", "id", "base_port", "data", "peers", "join", "rack"),
    *("kafka_advertised", "kafka_listeners"),
)

KAFKA_PORT_DEFAULT: Final = 9092
HTTP_PORT_DEFAULT: Final = 8081


class LocalNode(NamedTuple):
    """A node of this machine, with its file and its settings."""

    file: Path
    config: NodeConfig

    @property
    def name(self) -> str:
        """The name in its file."""
        return self.config.name


class ClusterOptions(NamedTuple):
    """The options of a command. None accepts existing files, or means the default."""

    nodes: int | None = None
    shards: int | None = None
    base_port: int | None = None
    secure: bool = False
    """Whether links must be encrypted. Here and below, False switches nothing off."""
    kafka: bool = False
    """Whether the nodes must serve Kafka clients."""
    kafka_port: int | None = None
    """The Kafka port at the first node; the others have the next ones."""
    http: bool = False
    """Whether the nodes must serve HTTP."""
    http_port: int | None = None
    kafka_create_topics: bool | None = None
    kafka_partitions: int | None = None
    http_ui: bool | None = None
    source: Path | None = None
    """The real path of an embedded node's directory that becomes the first node; see `adoption`."""
    remote_storage: str | None = None


_CHANGEABLE: Final = ("kafka_create_topics", "kafka_partitions", "http_ui", "remote_storage")
"""The options that replace the settings of the same names."""


class FileEdit(NamedTuple):
    """The edits that a node's file needs for the options of a command."""

    node: LocalNode
    gateways: dict[str, HostPort]
    """The addresses of new gateways, by "kafka" and "http"."""
    settings: dict[str, str | int]
    """All new settings, by dotted keys."""
    text: str
    """The file with them."""

    @property
    def brings_keys(self) -> bool:
        """Whether the node gets keys, after which it cannot talk to nodes without."""
        return NODE_KEY in self.settings

    @property
    def replaced(self) -> list[str]:
        """The keys of the settings that get another value."""
        return [key for key in _CHANGEABLE if f"node.{key}" in self.settings]


@contextmanager
def lock_node_files(folder: Path) -> Iterator[None]:
    """Lock a folder of node files, so that only one command at a time writes, formats or starts
    nodes.

    The folder itself is locked, because its files may not exist yet. Raises `NotReady`.
    """
    descriptor = system.open_directory(folder)
    try:
        try:
            if not system.try_lock(descriptor):
                raise NotReady(f"another command is at work on the nodes in {folder}")
        except OSError as error:
            if error.errno != errno.EBADF:  # NFS cannot lock directories
                raise
        yield
    finally:
        os.close(descriptor)


def _files_in(folder: Path) -> list[Path]:
    """Return the node files in a folder.

    Raises `ConfigError` if it cannot be read, because an existing file must never be overwritten.
    """
    if folder.is_dir() and not os.access(folder, os.R_OK | os.X_OK):
        raise ConfigError(f"{folder} cannot be read: Permission denied", file=str(folder))
    return sorted(folder.glob("*.toml"))


def load_nodes(directory: Path, *, with_removed: bool = False) -> list[LocalNode]:
    """Return the nodes of `directory/nodes`, by id. Raises `ConfigError`.

    with_removed: also those that have left the cluster for good.
    """
    folder = directory / NODES_DIRECTORY
    files = _files_in(folder)
    if not files:
        raise ConfigError(
            f"{folder} holds no configuration files; `aegis cluster up` writes them, or name the"
            " cluster's address with --bootstrap",
            file=str(folder),
        )
    nodes = [LocalNode(file, with_stored_node_id(load_node_config(file))) for file in files]
    nodes.sort(key=lambda node: node.config.node_id)
    books = list(filter(None, (read_address_book(node.config.data) for node in nodes)))
    removed = {node for book in books for node in book.removed}
    removed |= {config.node_id for _, config in nodes if is_removed(config.data)}
    staying = [node for node in nodes if node.config.node_id not in removed]
    if not staying and not with_removed:
        raise ConfigError(
            f"All nodes in {folder} were decommissioned. Name the cluster's address with"
            " --bootstrap, or remove their files and data.",
            file=str(folder),
        )
    if removed or any(node.config.join or not node.config.numbered_peers for node in nodes):
        _check_distinct(staying)  # the cluster is no longer the one that was founded
    else:
        check_one_cluster(nodes, is_founded=bool(books))
    return nodes if with_removed else staying


def check_one_cluster(nodes: list[LocalNode], *, is_founded: bool = False) -> None:
    """Raise `ConfigError` unless these files describe all initial members of one cluster, each
    once.

    is_founded: it has run, so a node may have a new address in its own file only.
    """
    first = nodes[0]
    for node in nodes:
        if node.config.peers != first.config.peers and not is_founded:
            raise ConfigError(f"{node.file} and {first.file} list different `node.peers`")
    _check_distinct(nodes)
    ids = {node.config.node_id for node in nodes}
    missing = [peer for n, peer in enumerate(first.config.peers, start=1) if n not in ids]
    if missing:
        raise ConfigError(
            f"there is no file for {', '.join(map(str, missing))}, which `node.peers` names."
            " A new cluster needs the files of all nodes; `aegis node add` adds others"
        )


def _check_distinct(nodes: list[LocalNode]) -> None:
    seen: dict[tuple[str, str], Path] = {}
    for node in nodes:
        node_settings = {
            "name": node.name,
            "data": node.config.data,
            "base_port": node.config.address,
        }
        for key, value in node_settings.items():
            other = seen.setdefault((key, str(value)), node.file)
            if other != node.file:
                raise ConfigError(f"{other} and {node.file} have the same `node.{key}`: {value}")


def new_nodes(directory: Path, wanted: ClusterOptions) -> list[NodeConfig]:
    """Return the nodes that `ensure_nodes` would create; empty if there are node files."""
    if _files_in(directory / NODES_DIRECTORY):
        return []
    require_no_restore(RealDisk(), str(directory))
    if wanted.source is None and (directory / "data" / IDENTITY_NAME).exists():
        raise ConfigError(
            f"{directory / 'data'} belongs to an application. To serve it with all its data and"
            f" positions, run `aegis {'kafka' if wanted.kafka else 'cluster'} up --from ./data`."
            " For an empty cluster, run this command in another directory."
        )
    least = _highest_with_data(directory)
    default = 1 if wanted.kafka else NODES_DEFAULT
    count = max(default, least) if wanted.nodes is None else wanted.nodes
    if count < least:
        raise ConfigError(
            f"{directory} holds data of node-{least}, which {count} nodes would leave out:"
            f" say --nodes {least}, or move the data away to begin without it",
        )
    shards = 1 if wanted.shards is None else wanted.shards
    base_port = BASE_PORT_DEFAULT if wanted.base_port is None else wanted.base_port
    check_cluster_options(count, shards, base_port)
    peers = tuple(
        NodeAddress("127.0.0.1", base_port + PORTS_PER_NODE * number)
        for number in range(1, count + 1)
    )
    nodes = []
    for number, peer in enumerate(peers, start=1):
        name = f"node-{number}"
        data = wanted.source if wanted.source and number == 1 else _data_of(directory, name)
        nodes.append(NodeConfig(name, peer.base_port, data, peers, shards=shards))
    return nodes


def _data_of(directory: Path, name: str) -> Path:
    """Return the place for a new node's data, which never lies within that of another."""
    is_taken = (directory / "data" / IDENTITY_NAME).exists()
    return directory / (f"data-{name}" if is_taken else f"data/{name}")


def _as_setting(directory: Path, data: Path) -> str:
    """Return a path for a node's file; it is relative if it moves with the cluster's directory."""
    return f"../{data.relative_to(directory)}" if data.is_relative_to(directory) else str(data)


def write_nodes(directory: Path, wanted: ClusterOptions) -> None:
    """Write `nodes/node-1.toml` and so on. Data of these nodes may exist, but no node files."""
    nodes = new_nodes(directory, wanted)
    peers = ", ".join(f'"{peer}"' for peer in nodes[0].peers)
    folder = directory / NODES_DIRECTORY
    if (folder / KEYS_DIRECTORY).is_dir() or any(is_secured(node.data) for node in nodes):
        wanted = wanted._replace(secure=True)
    changes = []
    for node in nodes:
        data = json.dumps(_as_setting(directory, node.data), ensure_ascii=False)
        text = _CONTENT.format(node=node, peers=peers, data=data)
        changes.append(_change(LocalNode(folder / f"{node.name}.toml", node), text, wanted, nodes))
    owners.make_folders(folder)
    prepare(changes)
    write(changes)


def new_gateways(
    node: NodeConfig, wanted: ClusterOptions, nodes: Sequence[NodeConfig]
) -> dict[str, HostPort]:
    """Return the addresses of the gateways that one of the nodes lacks. Raises `ConfigError`."""
    gateways = {}
    for name, is_wanted, port, default in (
        ("kafka", wanted.kafka, wanted.kafka_port, KAFKA_PORT_DEFAULT),
        ("http", wanted.http, wanted.http_port, HTTP_PORT_DEFAULT),
    ):
        if is_wanted and getattr(node, name) is None:
            in_files = filter(None, (_first_port(other, name) for other in nodes))
            first = port or next(in_files, default)
            if first + len(nodes) - 1 > PORT_MAX:
                raise ConfigError(
                    f"{len(nodes)} nodes from port {first} take ports over {PORT_MAX}"
                )
            gateways[name] = HostPort("127.0.0.1", first + node.node_id - 1)
    return gateways


def _first_port(node: NodeConfig, gateway: str) -> int | None:
    """Return the port of a gateway at node 1, as it follows from its port at this node."""
    address: HostPort | None = getattr(node, gateway)
    return None if address is None else address.port - node.node_id + 1


def changes_for(nodes: Sequence[LocalNode], wanted: ClusterOptions) -> list[FileEdit]:
    """Return the changes that existing files need; nothing is written. Raises `ConfigError`."""
    configs = [node.config for node in nodes]
    changes = [_change(node, node.file.read_text("utf-8-sig"), wanted, configs) for node in nodes]
    return [change for change in changes if change.settings]


def _change(
    node: LocalNode, text: str, wanted: ClusterOptions, nodes: Sequence[NodeConfig]
) -> FileEdit:
    config = node.config
    if wanted.remote_storage and config.remote_storage not in (None, wanted.remote_storage):
        raise ConfigError(
            f"--remote-storage is {wanted.remote_storage}, but {config.remote_storage} according to"
            f" {node.file}, and old records may be only there. To move them, stop the cluster, copy"
            " all objects, and change `remote_storage` in the nodes' files."
        )
    gateways = new_gateways(config, wanted, nodes)
    settings: dict[str, str | int] = {f"node.{name}": str(at) for name, at in gateways.items()}
    for key in _CHANGEABLE:
        if getattr(wanted, key) not in (None, getattr(config, key)):
            settings[f"node.{key}"] = getattr(wanted, key)
    with_gateway = bool(gateways or config.gateway_addresses)
    settings |= key_settings(config, secure=wanted.secure, with_gateway=with_gateway)
    settings |= _login_settings(config, settings)
    return FileEdit(node, gateways, settings, with_settings(text, settings))


def _login_settings(node: NodeConfig, settings: Mapping[str, object]) -> dict[str, bool]:
    """Require logins for what these settings add to a node with keys. Otherwise it would be open to
    the anonymous user, to whom an upgrade may have given rights for another listener."""
    gets_keys = NODE_KEY in settings
    is_added = {
        "kafka": "node.kafka" in settings or (gets_keys and node.kafka),
        "http": "node.http" in settings or "node.http_ui" in settings or (gets_keys and node.http),
    }
    return {
        f"node.{gateway}_users": True
        for gateway in is_added
        if is_added[gateway] and (gets_keys or node.has_keys) and not node.asks_login(gateway)
    }


def prepare(changes: Sequence[FileEdit]) -> None:
    """Create the keys that the changes refer to; nodes may run meanwhile. Raises `ConfigError`."""
    for location in {change.settings.get("node.remote_storage") for change in changes} - {None}:
        prepare_remote_storage(str(location))
    for change in changes:
        write_keys(change.node.file.parent, change.node.config, change.settings)


def prepare_remote_storage(location: str) -> None:
    """Create a directory, or check that a store answers, before any node depends on it."""
    from aegis_cluster.archives.location import directory_of, open_archive

    try:
        if (path := directory_of(location)) is not None:
            owners.make_folders(path, 0o700)
        archive = open_archive(location, must_exist=True)
        archive.stop_retries()
        archive.folders("")
    except OSError as error:
        raise ConfigError(f"{location} cannot be created: {error.strerror}.") from error
    except StorageFailed as error:
        why = f"{error.details['reason']}. {error.details.get('advice', '')}".strip()
        raise ConfigError(f"Remote storage {location} cannot be used: {why}") from error


def write(changes: Sequence[FileEdit]) -> None:
    """Write the files of prepared changes. Their nodes must not run."""
    with ExitStack() as stack:  # a full disk raises an error before any file has its final name
        for change in reversed(changes):
            file = change.node.file.resolve()
            temporary = stack.enter_context(replacing(file))
            temporary.write_text(change.text, encoding="utf-8")
            owners.give(temporary)
            if file.exists():
                shutil.copymode(file, temporary)


def _highest_with_data(directory: Path) -> int:
    """Return the highest number of a node that has a data directory here."""
    pattern = _data_of(directory, "node-*")
    numbers = [path.name.rpartition("node-")[2] for path in pattern.parent.glob(pattern.name)]
    return max((int(number) for number in numbers if number.isdecimal()), default=0)


def check_cluster_options(count: int, shards: int, base_port: int) -> None:
    """Raise `ConfigError` unless so many nodes fit from this base port on."""
    if not 1 <= count <= limits.NODES_LOCAL_MAX:
        raise ConfigError(f"{count} nodes; allowed: 1 to {limits.NODES_LOCAL_MAX}")
    if port_span(shards) > PORTS_PER_NODE:
        raise ConfigError(f"{shards} shards take more than the {PORTS_PER_NODE} ports of a node")
    highest = base_port + PORTS_PER_NODE * (count + 1)
    if base_port + PORTS_PER_NODE < BASE_PORT_MIN or highest > 65_535:
        raise ConfigError(
            f"{count} nodes from base port {base_port} take the ports up to {highest}; "
            f"allowed are {BASE_PORT_MIN} to 65535"
        )


def ensure_nodes(directory: Path, wanted: ClusterOptions) -> list[LocalNode]:
    """Return the existing nodes, or create them. Raises `ConfigError` if `wanted` disagrees."""
    if new_nodes(directory, wanted):
        write_nodes(directory, wanted)
    nodes = load_nodes(directory)
    check_agrees(nodes, wanted)
    return nodes


def check_agrees(nodes: list[LocalNode], wanted: ClusterOptions) -> None:
    """Raise `ConfigError` if an option contradicts the nodes' files."""
    rows: list[tuple[str, int | None, int | None, Path]]
    rows = [("--nodes", wanted.nodes, len(nodes), nodes[0].file.parent)]
    for file, config in nodes:
        rows.append(("--port", wanted.kafka_port, _first_port(config, "kafka"), file))
        rows.append(("--http-port", wanted.http_port, _first_port(config, "http"), file))
        base_port = config.base_port - PORTS_PER_NODE * config.node_id
        rows.append(("--shards", wanted.shards, config.shards, file))
        rows.append(("--base-port", wanted.base_port, base_port, file))
    for option, value, present, source in rows:
        if present is not None and value not in (None, present):
            hint = "; `aegis node add` adds a node" if option == "--nodes" else ""
            if hint and wanted.source:
                hint += ", and this command then replicates the topics"
            raise ConfigError(
                f"{option} is {value}, but {present} according to {source}. Leave the option out,"
                f" or change the configuration files while the cluster is down{hint}"
            )


def added_node(nodes: Sequence[LocalNode], number: int, options: Mapping[str, object]) -> FileEdit:
    """Return the file of one more node, which is like the last of these; nothing is written.

    options: settings of `[node]` that are to differ.

    Raises `ConfigError`.
    """
    file, like = nodes[-1]
    name = f"node-{number}"
    shift = number - like.node_id
    base_port = like.base_port + PORTS_PER_NODE * shift
    check_cluster_options(
        len(nodes) + 1, like.shards, base_port - PORTS_PER_NODE * (len(nodes) + 1)
    )
    table = tomllib.loads(file.read_text("utf-8-sig"))["node"]
    for key in _NOT_INHERITED:
        table.pop(key, None)
    data = _as_setting(file.parent.parent, _data_of(file.parent.parent, name))
    node_settings = {"name": name, "id": number, "base_port": base_port, "data": data}
    table = (
        node_settings
        | {"join": [str(node.config.address) for node in nodes]}
        | table
        | dict(options)
    )
    for key in ("kafka", "http", "http_metrics"):
        if (address := getattr(like, key)) is not None:
            table[key] = str(address._replace(port=address.port + shift))
    if like.security.key is not None:
        table["security"]["key"] = f"{KEYS_DIRECTORY}/{name}.key"
    settings: dict[str, object] = {}
    for key, value in table.items():
        inner = value.items() if isinstance(value, dict) else [("", value)]
        settings |= {f"node.{key}.{part}".rstrip("."): item for part, item in inner}
    text = with_settings(_ADDED.format(name=name), settings)
    file = file.with_name(f"{name}.toml")
    return FileEdit(LocalNode(file, node_config_of(text, file)), {}, {}, text)


def bootstrap_of(nodes: list[LocalNode]) -> str:
    """Return the address of the cluster, for `StreamingEngine.connect`."""
    return ",".join(node.config.endpoint for node in nodes)
