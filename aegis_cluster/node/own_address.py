"""Checks a starting node's address: waits for the network, and refuses a running node's copy."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from aegis_cluster.config import control_endpoint, is_wildcard
from aegis_cluster.errors import ConfigError
from aegis_cluster.host.this_machine import addresses_of_name, is_this_machine
from aegis_cluster.node.directory.address_file import read_address_book
from aegis_cluster.node.directory.duplicates import DUPLICATE_NAME, is_duplicate, mark_duplicate
from aegis_cluster.node.directory.identity import cluster_id_in, with_stored_node_id
from aegis_cluster.node.node_security import listening_host, operator_links
from aegis_cluster.node_config import NoAddress, own_node_config
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.config import NodeAddress
    from aegis_cluster.node_config import NodeConfig
    from aegis_cluster.security.keys import LinkKeys

type NodeAt = Callable[[str, LinkKeys | None, str], int | None]
"""A function that returns the id of the node that answers at a control endpoint for the cluster
with an id."""

RETRY_S: Final = 1.0


def config_with_address(config_file: Path | None, report: Callable[[str], None]) -> NodeConfig:
    """Read a node's settings, and wait while the machine lacks its address or its name service, as
    after a boot. Raises `ConfigError` for settings that are wrong in themselves."""
    reported = ""
    while True:
        try:
            config = own_node_config(config_file)
            _require_address(config)
        except NoAddress as error:
            if str(error) != reported:
                reported = str(error)
                report(f"This node waits for the network. {reported}")
            time.sleep(RETRY_S)
        else:
            return config


def _require_address(config: NodeConfig) -> None:
    """Raise `NoAddress` if an address that has worked is missing now."""
    last = _last_address(config)
    if last == config.address:
        host = listening_host(config)
        if not is_wildcard(host) and not is_this_machine(host):
            raise NoAddress(f"This machine does not have the address {host}.", host=host)
    elif last is not None and last in config.peers and not addresses_of_name(last.host):
        # The node would take itself for a machine that is not among its peers.
        raise NoAddress(f"Its name, {last.host}, leads to no address.", host=last.host)


def _last_address(config: NodeConfig) -> NodeAddress | None:
    book = read_address_book(config.data)  # the addresses stored by the last run
    return None if book is None else book.nodes.get(with_stored_node_id(config).node_id)


def require_no_original(config: NodeConfig, node_at: NodeAt, *, is_named: bool) -> None:
    """Raise `ConfigError` if the directory is a copy, and its original runs at the last address or
    did so at an earlier start.

    is_named: the settings identify the node, and not just its directory.
    """
    disk = RealDisk()
    directory = str(config.data)
    book = read_address_book(config.data)
    last = _last_address(config)
    if book is None or last is None or last == config.address:
        return
    if is_named and {*book.listed, *book.nodes.values()}.isdisjoint(config.others):
        return  # a copy of a whole cluster, which never meets its original
    if not is_duplicate(disk, directory, config.name):
        links = operator_links(config) if config.has_secret else None
        if node_at(control_endpoint(*last), links, cluster_id_in(config.data)) != config.node_id:
            return
        mark_duplicate(disk, directory, config.name)
    raise ConfigError(
        f"{directory} is a copy of {config.name}, which was found running at {last}. To add a node,"
        " start it with an empty directory. To move that node, stop it, and then copy its directory"
        f" again, without the file `{DUPLICATE_NAME}`.",
        path=directory,
    )
