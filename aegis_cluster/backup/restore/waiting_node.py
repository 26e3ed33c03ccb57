"""Restores a backup into nodes that wait with empty disks, from the machine of one of them.

That node becomes a cluster of one. Its peers join it by themselves, and the controller then gives
each topic its replicas back, as after a recovery.

The rule it protects: no second cluster appears among the peers. All of them must be waiting before
and after the restore, and this node refuses `aegis cluster init` in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.backup.restore.directory import (
    open_remote_storage,
    reclaim,
    write_node_directories,
    writing,
)
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.staging import staged
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.config import control_endpoint
from aegis_cluster.errors import AegisError, ConfigError, NotReady
from aegis_cluster.host import owners
from aegis_cluster.node.bootstrap.asking import ask_all, members_in
from aegis_cluster.node.directory.adding import described
from aegis_cluster.node.directory.entering import store_membership
from aegis_cluster.node.directory.identity import NO_DATA, has_data, make_directory, read_identity
from aegis_cluster.node.node_security import secrets_of
from aegis_cluster.security.secret import admin_links
from aegis_cluster.storage.files.checked_file import TEMPORARY_SUFFIX
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from aegis_cluster.backup.reader import Backup
    from aegis_cluster.backup.restore.directory import RestoredCluster
    from aegis_cluster.backup.restore.logs import Progress
    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.storage.files.disk import Disk

LOCK: Final = f"restore-lock{TEMPORARY_SUFFIX}"


def restore_node(
    backup: Backup,
    config: NodeConfig,
    *,
    replicas: int | None,
    progress: Progress,
    without_keys: bool = False,
) -> RestoredCluster:
    """Restore a backup into a node's empty directory, or resume that.

    Raises `ConfigError`, `NotReady`, `BackupDamaged`, `DiskFull`, `StorageFailed`.
    """
    if has_data(config.data):
        raise ConfigError(
            f"{config.name} has a cluster, and a restore replaces nothing. To give that cluster up,"
            " stop all nodes, empty their directories, and start them again."
        )
    if backup.manifest.had_keys and not (config.has_keys or without_keys):
        raise ConfigError(
            f"The backup is of a cluster with keys, and {config.name} has none, so every client"
            " could read and change the restored data. Give the nodes a secret, or accept that with"
            " --without-keys."
        )
    asyncio.run(_require_waiting_peers(config))
    disk = RealDisk()
    path = str(config.data.absolute())
    with writing(path):
        make_directory(disk, path)
        saved = SavedCluster(backup)
        with (
            _locked(disk, path),
            staged(disk, path, partial(reclaim, backup, disk), {*NO_DATA, LOCK}) as folder,
        ):
            alone = replace(config, id=1, data=Path(folder))
            nodes = len(config.others) + 1
            restored = write_node_directories(
                saved,
                disk,
                folder,
                [alone],
                replicas=replicas,
                progress=progress,
                grows_to=nodes,
                remote_storage=open_remote_storage(config.remote_storage),
            )
            _store_name(alone)
            owners.chown_tree(folder)
            asyncio.run(_require_waiting_peers(config))
    return restored._replace(has_keys=bool(secrets_of(config)))


@contextmanager
def _locked(disk: Disk, directory: str) -> Iterator[None]:
    """Keep other restores out. The directory's usual lock belongs to the waiting node."""
    try:
        lock = disk.lock(f"{directory}/{LOCK}")
    except NotReady as error:
        raise NotReady(f"Another restore into {directory} is running.") from error
    try:
        yield
    finally:
        disk.remove(f"{directory}/{LOCK}")
        lock.release()


def _store_name(config: NodeConfig) -> None:
    """Store the identity as a bootstrap does, so that the order of `peers` means nothing."""
    disk = RealDisk()
    identity = read_identity(disk, str(config.data))
    assert identity is not None, "it was just written"
    me = replace(described(config), incarnation=identity.incarnation)
    store_membership(
        disk, config.data, config.others, identity.cluster_id, identity.release, me, [me], True
    )


async def _require_waiting_peers(config: NodeConfig) -> None:
    secrets = secrets_of(config)
    endpoints = [control_endpoint(*other) for other in config.others]
    if not endpoints:
        return
    keys = admin_links(secrets) if secrets else None
    client = ClusterClient(endpoints, keys=keys, insecure=config.insecure)
    try:
        answers = await ask_all(client, endpoints, is_roll_call=True)
    finally:
        await client.close()
    if members := members_in(answers):
        raise ConfigError(
            f"The peer at {next(iter(members))} has a cluster, which {config.name} would join."
            " If most disks are lost, run `aegis cluster recover`. To restore instead, stop that"
            " peer, empty its directory, and start it again."
        )
    for answer in answers.values():
        if isinstance(answer, AegisError):
            raise NotReady(f"All peers must be waiting, since any may have a cluster. {answer}")
