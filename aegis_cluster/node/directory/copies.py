"""Distinguishes a copy of a data directory from its original, and makes it a cluster of its own.

The idea: a directory notes where it is used, in the file `home`. If it is started elsewhere while
that place still has its cluster, it is a copy. It then gets another cluster id, which all links
check, also those of older releases. The new id follows from the old one and the list of peers, so
the nodes of a copy agree on it without asking each other.

A directory that was moved has left nothing behind. One that was restored in place, or that its old
node file names now, is at home. These keep their id.

The rule it protects: two directories that were one never act as the same member of a cluster.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import uuid
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.ids import origin_of
from aegis_cluster.node.directory.identity import (
    HOME_NAME,
    cluster_id_in,
    read_identity,
    write_identity,
)
from aegis_cluster.node_config import load_node_config
from aegis_cluster.storage.files.checked_file import read_typed, write_checked
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.files.reserve import retry_with_reserve

if TYPE_CHECKING:
    from aegis_cluster.config import HostPort
    from aegis_cluster.node.local_cluster.node_files import LocalNode
    from aegis_cluster.node_config import NodeConfig

HOME_VERSION: Final = versions.HOME.newest


class Home(NamedTuple):
    """The content of the file `home`: absolute paths, as bytes because they need not be text."""

    data: bytes
    file: bytes
    """The node's configuration file; empty for an embedded engine."""


def detach_if_copied(config: NodeConfig, file: Path | None, notify: Callable[[str], None]) -> None:
    """Prepare a locked directory for a start: separate it if it is a copy, and note its home.

    file: the node's; None for an embedded engine.

    Raises `ConfigError`, `OSError`.
    """
    original = original_of(config, file)
    if original is not None:
        _separate([config], cluster_id_in(config.data), original, notify)
    home = Home(_real(config.data), b"" if file is None else _real(file))
    if _read_home(config.data) != home:
        disk = RealDisk()
        path = f"{config.data}/{HOME_NAME}"
        write = partial(write_checked, disk, path, kind=HOME_NAME, version=HOME_VERSION, body=home)
        with contextlib.suppress(OSError):  # a node must start on a full disk
            retry_with_reserve(disk, str(config.data), write)


def separate_nodes(
    nodes: Sequence[LocalNode], notify: Callable[[str], None], *, original: str | None = None
) -> None:
    """Separate all nodes of a stopped cluster if one of them is a copy. Raises `ConfigError`.

    original: where the original is, if the caller knows of one.
    """
    configs = [node.config for node in nodes]
    ids = set(filter(None, (cluster_id_in(config.data) for config in configs)))
    for file, config in nodes:
        old = cluster_id_in(config.data)
        source = original_of(config, file) or original
        # With any other id, these are no nodes of one cluster, which the caller reports.
        if old and source is not None and ids <= {old, _copy_id(old, configs[0])}:
            _separate(configs, old, source, notify)
            return


def original_of(config: NodeConfig, file: Path | None) -> str | None:
    """Return the directory of which this node's data is a copy, or None if there is none.

    Raises `ConfigError` if the copy would send Kafka clients to the original.
    """
    home = _read_home(config.data)
    if home is None or (file is not None and _is_same(home.file, file)):
        return None
    original = Path(os.fsdecode(home.data))
    theirs = None
    with contextlib.suppress(AegisError, OSError):
        theirs = load_node_config(Path(os.fsdecode(home.file))) if home.file else None
    if theirs is not None and _is_same(theirs.data, config.data):
        return None
    cluster_id = cluster_id_in(config.data)
    if not cluster_id or _is_same(original, config.data) or cluster_id_in(original) != cluster_id:
        return None
    originals = {} if theirs is None else _advertised(theirs)
    for advertised, listens_at in _advertised(config).items():
        if originals.get(advertised, listens_at) != listens_at:
            raise ConfigError(
                f"{config.data} is a copy of {original}, and would send Kafka clients to that"
                f" node at {advertised}. Change `kafka_advertised` or `kafka_listeners` in {file}."
            )
    return str(original)


def file_of(data: Path) -> Path | None:
    """Return the file of the node that has last run in this directory, if it still names it."""
    home = _read_home(data)
    with contextlib.suppress(AegisError, OSError):
        if home is not None and home.file:
            file = Path(os.fsdecode(home.file))
            return file if _is_same(load_node_config(file).data, data) else None
    return None


def _advertised(config: NodeConfig) -> dict[HostPort, HostPort | None]:
    """Return where the node listens for each address that its file advertises."""
    pairs = [(listener.advertised, listener.address) for listener in config.kafka_listeners]
    return {
        advertised: at
        for advertised, at in [*pairs, (config.kafka_advertised, config.kafka)]
        if advertised
    }


def _separate(
    configs: Sequence[NodeConfig], old: str, original: str, notify: Callable[[str], None]
) -> None:
    """Give the directories with the old id the new one. After a crash, the next start goes on."""
    disk = RealDisk()
    new = _copy_id(old, configs[0])
    for directory in (str(config.data) for config in configs):
        identity = read_identity(disk, directory)
        if identity is not None and identity.cluster_id == old:
            renamed = identity._replace(cluster_id=new)
            retry_with_reserve(disk, directory, partial(write_identity, disk, directory, renamed))
    notify(
        f"This is a copy of {original}, so it is a cluster of its own from now on, with the id"
        f" {new}. To move data instead, leave nothing at the old place before you start it."
    )
    if place := configs[0].remote_storage:
        notify(
            f"Its old records of tiered topics stay the original's objects in {place}/{old}, and"
            " are lost when the original deletes them. Give this copy its own copy of the store, or"
            " restore a backup instead."
        )


def _copy_id(old: str, config: NodeConfig) -> str:
    """A single node has nobody to agree with, so each of its copies gets another id."""
    peers = [str(peer) for peer in config.peers] if len(config.peers) > 1 else [uuid.uuid4().hex]
    digest = hashlib.blake2b(" ".join([old, *peers]).encode(), digest_size=4)
    return f"{origin_of(old)}-{digest.hexdigest()}"


def _read_home(data: Path) -> Home | None:
    """Releases up to 0.2 write no such file, and a damaged one is written again."""
    path = f"{data}/{HOME_NAME}"
    try:
        return read_typed(RealDisk(), path, kind=HOME_NAME, version=HOME_VERSION, shape=Home)
    except AegisError, OSError:
        return None


def _real(path: Path) -> bytes:
    return os.fsencode(os.path.realpath(path))


def _is_same(path: Path | bytes, other: Path) -> bool:
    try:
        return os.path.samefile(path, other)
    except OSError:
        return False
