"""Writes the identities of a new cluster's nodes, or of nodes that join one.

Several directories cannot be formatted atomically, so a *plan* with all identities is first written
and synced. If the formatting fails later, the next attempt completes the same plan. The plan is
removed, and its removal synced, once every directory is formatted and before any node starts.
Otherwise a directory that is wiped later would get its old incarnation again.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import ConfigError, CorruptLog
from aegis_cluster.node.directory.identity import (
    PLAN_NAME,
    Identity,
    InitialMember,
    check_identity,
    read_identity,
    write_identity,
)
from aegis_cluster.storage.files.checked_file import (
    read_checked,
    validating_body,
    write_checked,
)

if TYPE_CHECKING:
    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.storage.files.disk import Disk


class FormatPlan(
    msgspec.Struct, frozen=True, rename={"cluster_id": "cluster", "initial_members": "founders"}
):
    """The identities to be written into the empty directories of a new cluster."""

    cluster_id: str
    initial_members: tuple[InitialMember, ...]
    release: int = versions.FIRST
    """Plans of release 0.1 do not have this field."""
    names: tuple[str, ...] = ()

    def identity_of(self, initial_member: InitialMember) -> Identity:
        """Return the identity for this initial member's directory."""
        return Identity(
            self.cluster_id, *initial_member.member, self.initial_members, self.release, self.names
        )


def format_nodes(disk: Disk, configs: Sequence[NodeConfig], plan_path: str) -> list[Identity]:
    """Write an identity into every empty data directory. Returns the identities of all nodes.

    configs: all nodes of the cluster, in order of their ids.
    plan_path: the file for the plan, which exists if an earlier formatting failed.
    """
    plan = _read_plan(disk, plan_path)
    stored = [read_identity(disk, str(config.data)) for config in configs]
    if plan is None and not any(stored):
        plan = _new_plan(configs)
        version = versions.FORMAT_PLAN.newest
        body = msgspec.to_builtins(plan)
        write_checked(disk, plan_path, kind=PLAN_NAME, version=version, body=body)
    if plan is None:
        identities = join_cluster(disk, configs)
    else:
        identities = _write_identities(disk, configs, stored, plan)
        disk.remove(plan_path)
    _sync_names(disk, configs, plan_path)
    return identities


def _sync_names(disk: Disk, configs: Sequence[NodeConfig], plan_path: str) -> None:
    """Sync the directories again, because a failed attempt may have changed them without a sync.

    Otherwise a power loss could restore a removed plan, or remove an identity that was in use.
    """
    directories = {os.path.dirname(plan_path)}
    for config in configs:
        directories |= {str(config.data), str(config.data.parent)}
    for directory in sorted(directories):
        disk.sync_dir(directory)


def _new_plan(configs: Sequence[NodeConfig]) -> FormatPlan:
    for config in configs:
        if not config.node_id or not config.numbered_peers:
            raise ConfigError(
                f"{config.name} was added to a cluster and cannot initialize one. Add it to a"
                " running one with `aegis node add`, or write new configuration files."
            )
    initial_members = tuple(
        InitialMember(config.node_id, uuid.uuid4().hex, *config.address) for config in configs
    )
    # A new cluster has no older release to go back to.
    return FormatPlan(
        uuid.uuid4().hex, initial_members, versions.NEWEST, tuple(c.name for c in configs)
    )


def _write_identities(
    disk: Disk,
    configs: Sequence[NodeConfig],
    identities: Sequence[Identity | None],
    plan: FormatPlan,
) -> list[Identity]:
    """Write the missing identities of the plan."""
    addresses = [(config.node_id, config.host, config.base_port) for config in configs]
    if addresses != [
        (initial_member.node, initial_member.host, initial_member.base_port)
        for initial_member in plan.initial_members
    ]:
        raise _plan_differs("names other nodes than the configuration files do")
    wanted = [plan.identity_of(initial_member) for initial_member in plan.initial_members]
    for config, have, want in zip(configs, identities, wanted, strict=True):
        if have is None:
            write_identity(disk, str(config.data), want)
        elif have != want:
            raise _plan_differs(f"does not fit {config.data}, which has its own identity")
    return wanted


def _plan_differs(how: str) -> ConfigError:
    return ConfigError(
        f"the file `{PLAN_NAME}` next to the configuration files, left by a formatting that did not"
        f" finish, {how}. Undo the change of the configuration files; or, if nothing is to be kept,"
        " remove it and the data directories"
    )


def join_cluster(
    disk: Disk, configs: Sequence[NodeConfig], cluster_id: str | None = None
) -> list[Identity]:
    """Let nodes with empty directories join a cluster, as new members. Returns the identities of
    all these nodes.

    cluster_id: None for the cluster of the other nodes.

    Raises `ConfigError` if a directory belongs to another cluster; nothing was written then.
    """
    identities = [read_identity(disk, str(config.data)) for config in configs]
    for config, identity in zip(configs, identities, strict=True):
        if identity is not None:
            check_identity(config, identity)
            cluster_id = cluster_id or identity.cluster_id
            if identity.cluster_id != cluster_id:
                raise ConfigError(
                    f"{config.data} belongs to cluster {identity.cluster_id}; it cannot join"
                    f" {cluster_id}, because these belong to different clusters"
                )
    assert cluster_id is not None
    return [
        identity or format_joining(disk, config, cluster_id)
        for config, identity in zip(configs, identities, strict=True)
    ]


def format_joining(disk: Disk, config: NodeConfig, cluster_id: str) -> Identity:
    """Write the identity of a new member of an existing cluster into an empty directory."""
    if not config.node_id:
        raise ConfigError(
            f"{config.name} gets its id from the running cluster: use `aegis node add --config`"
            " with its file, and with --replace if it has lost its data."
        )
    identity = Identity(cluster_id, config.node_id, uuid.uuid4().hex, ())
    write_identity(disk, str(config.data), identity)
    return identity


def _read_plan(disk: Disk, path: str) -> FormatPlan | None:
    try:
        _version, body = read_checked(disk, path, kind=PLAN_NAME)
    except FileNotFoundError:
        return None
    except CorruptLog as error:
        raise CorruptLog(
            f"{error.message}. It was left by a formatting that did not finish; if nothing is to be"
            " kept, remove it and the data directories",
            path=path,
        ) from error
    with validating_body(path):
        return msgspec.convert(body, FormatPlan)
