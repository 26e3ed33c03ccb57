"""The identity of a data directory: its cluster, its node and its incarnation.

The idea: an *incarnation* identifies one formatting of one directory, and votes are counted by
(node, incarnation). So a node whose disk was wiped returns as a new member and cannot vote again in
a term that it has forgotten. The list of *initial members* (the first voters) is written only when
the directories of all nodes are empty at the same time. A node without it joins a cluster and never
creates one.

The rule it protects: two incarnations of one node never count as one voter, and one set of nodes
never creates two clusters.
"""

from __future__ import annotations

import contextlib
import os
import uuid
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import AegisError, ConfigError, CorruptLog
from aegis_cluster.ids import Member, NodeId
from aegis_cluster.node.deaths import DEATHS_NAME, NEW_DEATHS_NAME
from aegis_cluster.node.directory.address_file import ADDRESSES_NAME, read_address_book
from aegis_cluster.node.directory.duplicates import DUPLICATE_NAME
from aegis_cluster.node.directory.run_file import RUN_NAME
from aegis_cluster.node.log import LOG_NAME, OLD_LOG_NAME
from aegis_cluster.node_config import default_name
from aegis_cluster.storage.files.checked_file import (
    TEMPORARY_SUFFIX,
    read_checked,
    validating_body,
    write_checked,
)
from aegis_cluster.storage.files.disk import make_dir_durable
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk
from aegis_cluster.wire.descriptions import NodeInfo

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.storage.files.disk import Disk

IDENTITY_NAME: Final = "identity"
HOME_NAME: Final = "home"
"""The file that records where the directory was last used, so that a copy is noticed."""
LOCK_NAME: Final = "lock"
CANDIDATE_NAME: Final = "candidate"
"""The incarnation of a directory that has not joined a cluster yet."""
PLAN_NAME: Final = "format-plan"
RESTORE_NAME: Final = "unfinished-restore"
"""The folder in which a backup is restored; see `backup.restore.staging`."""
FILE_SYSTEM_ENTRIES: Final = frozenset(
    {"lost+found", ".snapshot", ".snapshots", ".zfs", ".fseventsd", ".Trashes", ".DS_Store"}
)
"""The entries that file systems put at the root of a volume that is otherwise empty."""
SHARED_NAME: Final = "shared"
"""The folder through which processes share the directory; see `shared_directory`."""
SECURED_NAME: Final = "secured"
"""Marks the data of a cluster with keys; see `secured`."""
NO_DATA: Final = {
    SECURED_NAME,
    SHARED_NAME,
    *FILE_SYSTEM_ENTRIES,
    ADDRESSES_NAME,
    DEATHS_NAME,  # the recent crashes of the node's processes
    NEW_DEATHS_NAME,
    CANDIDATE_NAME,
    DUPLICATE_NAME,  # records that the node was refused as a copy of a running one
    HOME_NAME,
    LOCK_NAME,
    LOG_NAME,
    OLD_LOG_NAME,
    RUN_NAME,
}
"""Files that do not matter for voting. A directory with only these counts as empty."""

_RESTORE: Final = (
    "Restore the file, or move the directory away to start this node with an empty one, which loses"
    " all data that no other node has"
)


class InitialMember(NamedTuple):
    """One of the first members of a cluster, with its address at that time."""

    node: NodeId
    incarnation: str
    host: str
    base_port: int

    @property
    def member(self) -> Member:
        """The member as it is counted in votes."""
        return Member(self.node, self.incarnation)


class Identity(NamedTuple):
    """The content of the file `identity` in a data directory."""

    cluster_id: str
    node: NodeId
    incarnation: str
    initial_members: tuple[InitialMember, ...]
    """All initial members, including this node; empty if this node joined a cluster."""
    release: int = versions.FLOOR
    """The release that the cluster is known to have irreversibly upgraded to (finalized)."""
    names: tuple[str, ...] = ()
    """The names of the initial members; releases before 0.5 store none."""
    is_unnumbered: bool = False
    """Whether the node has found its cluster by itself. Positions in `peers` are no ids then."""
    has_gone_back: bool = False
    """Whether the directory has got a new incarnation, because it was an old copy."""

    @property
    def member(self) -> Member:
        """The member as it is counted in votes."""
        return Member(self.node, self.incarnation)

    @property
    def first_nodes(self) -> tuple[NodeInfo, ...]:
        """The initial members, as nodes that have not started."""
        names = self.names or [
            f"node-{initial_member.node}" for initial_member in self.initial_members
        ]
        return tuple(
            NodeInfo(
                *initial_member.member, name, initial_member.host, initial_member.base_port, 1, ""
            )
            for initial_member, name in zip(self.initial_members, names, strict=True)
        )

    @property
    def is_only_initial_member(self) -> bool:
        """Whether the cluster began with this node alone, as an embedded node does."""
        return [initial_member.member for initial_member in self.initial_members] == [self.member]


class _Body(msgspec.Struct, omit_defaults=True):
    """The fields in the file `identity`."""

    cluster: str
    node: NodeId
    incarnation: str
    initial_members: list[Any] = msgspec.field(name="founders")
    """The error that release 0.1 shows. In a file that it has written, the initial members."""
    first: tuple[InitialMember, ...] | None = None
    """The initial members, if `initial_members` holds that error."""
    release: int = versions.FIRST
    names: tuple[str, ...] = ()
    is_unnumbered: bool = False
    has_gone_back: bool = False


# One directory


def read_identity(disk: Disk, directory: str) -> Identity | None:
    """Return the identity of a data directory, or None if it is empty.

    Raises `CorruptLog` if there is data without an identity: such a directory has lost a file and
    must not be treated as new.
    """
    path = f"{directory}/{IDENTITY_NAME}"
    try:
        version, body = read_checked(disk, path, kind=IDENTITY_NAME)
    except FileNotFoundError:
        _require_empty(disk, directory)
        return None
    except CorruptLog as error:
        raise CorruptLog(f"{error.message}. {_RESTORE}", path=path) from error
    if version > versions.IDENTITY.newest:
        raise CorruptLog(
            f"{path}: version {version} is newer than this release, {versions.PROGRAM}. Start this"
            " node with the release that it had",
            path=path,
        )
    with validating_body(path):
        stored = msgspec.convert(body, _Body)
        initial_members = stored.first
        if initial_members is None:
            initial_members = msgspec.convert(stored.initial_members, tuple[InitialMember, ...])
    if stored.release > versions.NEWEST:
        why = " ".join(map(str, stored.initial_members))  # the message from `_for_older_programs`
        raise ConfigError(f"{directory} is not opened by {versions.PROGRAM}. {why}")
    member = stored.node, stored.incarnation
    return Identity(
        stored.cluster,
        *member,
        initial_members,
        stored.release,
        stored.names,
        stored.is_unnumbered,
        stored.has_gone_back,
    )


def has_data(directory: str | Path) -> bool:
    """Whether opening a directory would continue with data, instead of beginning without any."""
    return os.path.exists(f"{directory}/{IDENTITY_NAME}")


def cluster_id_in(data: Path) -> str:
    """Return the id of the cluster that a node's data belongs to, or "" if we cannot read it."""
    with contextlib.suppress(AegisError, OSError):
        identity = read_identity(ReadOnlyDisk(), str(data))
        return "" if identity is None else identity.cluster_id
    return ""


def with_stored_node_id(config: NodeConfig) -> NodeConfig:
    """Return the settings with the id in the node's directory, if that is its own. A node without a
    name in its settings keeps the one in its directory."""
    with contextlib.suppress(AegisError, OSError):
        identity = read_identity(ReadOnlyDisk(), str(config.data))
        if identity is not None and identity.is_unnumbered:
            config = replace(config, peers=(), join=config.others)
        if identity is not None and config.node_id in (0, identity.node):
            book = read_address_book(config.data)
            if book is not None and config.name == default_name(*config.address):
                config = replace(config, name=book.name)
        if identity is not None and identity.node != config.node_id:
            check_identity(config, identity)
            return replace(config, id=identity.node)
    return config


def load_identity(disk: Disk, config: NodeConfig) -> Identity:
    """Return the identity of a formatted node. Raises `ConfigError`."""
    identity = read_identity(disk, str(config.data))
    if identity is None:
        raise ConfigError(
            f"{config.data} is not formatted; `aegis cluster up` does it for all nodes of this "
            "machine, `aegis node format` for those of a new cluster, and `aegis node add` for one "
            "more",
            path=str(config.data),
        )
    check_identity(config, identity)
    return identity


def require_no_restore(disk: Disk, directory: str) -> None:
    """Raise `ConfigError` instead of beginning an empty cluster where a restored one is meant."""
    if disk.exists(f"{directory}/{RESTORE_NAME}"):
        raise ConfigError(
            f"A restore into {directory} has not finished, so nothing is started there. Wait for"
            " it, or run `aegis backup restore` again.",
            path=directory,
        )


def _require_empty(disk: Disk, directory: str) -> None:
    require_no_restore(disk, directory)
    names = disk.list_dir(directory) if disk.exists(directory) else []
    data = [n for n in names if n not in NO_DATA and not n.endswith(TEMPORARY_SUFFIX)]
    nodes = [name for name in data if disk.exists(f"{directory}/{name}/{IDENTITY_NAME}")]
    if nodes:
        raise ConfigError(
            f"{directory} holds the nodes of a cluster, {', '.join(nodes[:5])}. Connect to that"
            " cluster to use its data, or choose another directory to begin without any.",
            path=directory,
        )
    if data:
        raise CorruptLog(
            f"{directory} holds {', '.join(data[:5])} but no `{IDENTITY_NAME}` file; it is not a "
            f"new directory, so it is left as it is. {_RESTORE}",
            path=directory,
        )


def write_identity(disk: Disk, directory: str, identity: Identity) -> None:
    """Create the directory and its identity. Both are synced when this returns."""
    make_directory(disk, directory)
    release = max(identity.release, versions.FLOOR)
    body = _Body(
        cluster=identity.cluster_id,
        node=identity.node,
        incarnation=identity.incarnation,
        initial_members=[_for_older_programs(release)],
        first=identity.initial_members,
        release=release,
        names=identity.names,
        is_unnumbered=identity.is_unnumbered,
        has_gone_back=identity.has_gone_back,
    )
    path = f"{directory}/{IDENTITY_NAME}"
    write_checked(
        disk,
        path,
        kind=IDENTITY_NAME,
        version=versions.IDENTITY.newest,
        body=msgspec.to_builtins(body),
    )


def _for_older_programs(release: int) -> str:
    """Return a message that stands in place of the initial members. Release 0.1 shows it and
    stops."""
    name = versions.name_of(release)
    return (
        f"This cluster is finalized at release {name}, so no older program opens its data: install"
        f" aegis-cluster {name} on this node."
    )


def note_release(disk: Disk, directory: str, release: int) -> None:
    """Store the cluster's finalized release. Older programs then refuse the directory."""
    identity = read_identity(disk, directory)
    if identity is not None and identity.release < release:
        write_identity(disk, directory, identity._replace(release=release))


def renew_incarnation(disk: Disk, directory: str, incarnation: str = "") -> None:
    """Make a directory restored from an old copy a new member. Its logs stay, without a vote."""
    identity = read_identity(disk, directory)
    assert identity is not None, "its shards have run"
    renewed = identity._replace(incarnation=incarnation or uuid.uuid4().hex, has_gone_back=True)
    write_identity(disk, directory, renewed)


def make_directory(disk: Disk, directory: str) -> None:
    """Create a directory and its parents, and sync each parent."""
    if disk.exists(directory):
        return
    make_directory(disk, os.path.dirname(directory))
    make_dir_durable(disk, directory)


def check_identity(config: NodeConfig, identity: Identity) -> None:
    """Raise `ConfigError` if the directory belongs to another node than its file says.

    A position in `peers` does not count once the node has run under its name: the lines of nodes
    that have left may be deleted.
    """
    if identity.node == config.node_id:
        return
    book = read_address_book(config.data)
    if config.id is None and (book.name == config.name if book else not config.node_id):
        return
    if config.id is not None:
        why = f"{config.name} is node {config.id}: its file says so by `node.id`"
    elif config.node_id:
        why = (
            f"{config.name} is node {config.node_id}: its address, {config.address}, is number"
            f" {config.node_id} of `node.peers`"
        )
    else:
        why = f"not to {config.name}. If that is its new name, set `id = {identity.node}`"
    raise ConfigError(
        f"{config.data} belongs to node {identity.node}, but {why}",
        have=identity.node,
        want=config.node_id,
    )
