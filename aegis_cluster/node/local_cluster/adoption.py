"""Checks that an embedded node's directory can become the first node of a local cluster.

The idea: the directory is a cluster of one node already. It stays where it is, node-1's
configuration file names it, and the other nodes join it. So no step leaves data half moved, and an
application that still opens the old path gets an error instead of a new, empty directory.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.errors import ConfigError, NotReady
from aegis_cluster.host import system
from aegis_cluster.node.directory.address_file import has_other_nodes
from aegis_cluster.node.directory.identity import (
    IDENTITY_NAME,
    LOCK_NAME,
    SHARED_NAME,
    cluster_id_in,
    read_identity,
)
from aegis_cluster.node.directory.run_file import holder_of, running_process
from aegis_cluster.node.local_cluster.node_files import load_nodes
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node_config import NodeConfig

UNFINISHED: Final = f"{NODES_DIRECTORY}/unfinished-replication"
"""A file that exists until all topics have their replicas, so that any later `up` continues."""


def check(directory: Path, source: Path, new: Sequence[NodeConfig]) -> None:
    """Raise `ConfigError` or `NotReady` unless the cluster of `directory` can take over `source`.

    new: the nodes to be created; empty if there are node files, as in a repeated command.
    """
    if new:
        _require_unused(source)
        _require_fit(directory, source, new)
    elif source not in (node.config.data.resolve() for node in load_nodes(directory)):
        raise _another_cluster(directory / NODES_DIRECTORY, source)
    elif running_process(source) is None:
        _require_unused(source)


def begin(directory: Path) -> None:
    """Note that the topics of this cluster are still to be replicated."""
    (directory / UNFINISHED).touch()
    RealDisk().sync_dir(str(directory / NODES_DIRECTORY))


def _require_fit(directory: Path, source: Path, new: Sequence[NodeConfig]) -> None:
    identity = read_identity(RealDisk(), str(source)) if (source / IDENTITY_NAME).exists() else None
    if identity is None:
        raise ConfigError(
            f"{source} holds no engine's data. Give --from the directory that the application"
            " passes to `connect` or `open`."
        )
    if (directory / NODES_DIRECTORY).resolve().is_relative_to(source):
        raise ConfigError(f"The nodes' files would lie within {source}. Run this outside of it.")
    for data in (directory / "data" / new[0].name, *(config.data for config in new)):
        if cluster_id_in(data) not in ("", identity.cluster_id):
            raise _another_cluster(data, source)
    others_are_here = any(cluster_id_in(config.data) for config in new[1:])
    if not identity.is_only_initial_member or (has_other_nodes(source) and not others_are_here):
        raise ConfigError(
            f"{source} is one node of a larger cluster, and may lack some of its data. Start that"
            " cluster; `aegis backup create` can then copy it."
        )


def _require_unused(source: Path) -> None:
    # Every process that shares the embedded node holds a lock on `users`.
    for name in (LOCK_NAME, f"{SHARED_NAME}/users"):  # nobody has the first during a takeover
        with contextlib.suppress(FileNotFoundError), (source / name).open("r+b") as lock:
            if not system.try_lock(lock.fileno()):
                raise NotReady(
                    f"{source} is in use by {holder_of(str(source), name) or 'another process'}."
                    " Stop all processes that use it, and run this command again. Nothing was"
                    " changed.",
                    path=str(source),
                )


def _another_cluster(place: Path, source: Path) -> ConfigError:
    return ConfigError(
        f"{place} belongs to another cluster, to which the data of {source} cannot be added. Run"
        f" `aegis cluster up --from {shlex.quote(str(source))}` in an empty directory."
    )
