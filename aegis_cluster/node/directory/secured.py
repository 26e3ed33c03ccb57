"""The file by which a data directory remembers that its cluster has keys.

Keys are settings, which a copy of the directory lacks. Without this file, such a copy would serve
all its data to every client.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.errors import ConfigError
from aegis_cluster.host import owners
from aegis_cluster.node.directory.identity import SECURED_NAME

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node_config import NodeConfig


def is_secured(directory: Path) -> bool:
    return (directory / SECURED_NAME).exists()


def note_secured(directory: Path) -> None:
    """Create the file, which is empty so that a full disk has room for it. Raises `OSError`."""
    with owners.creating(directory / SECURED_NAME):
        (directory / SECURED_NAME).touch()


def check_keys(config: NodeConfig) -> None:
    """Note that a starting node has keys. Raises `ConfigError` if it had some, and has none."""
    if config.has_keys:
        with suppress(OSError):  # the next start tries again
            note_secured(config.data)
    elif is_secured(config.data):
        raise ConfigError(
            f"{config.data} holds the data of a cluster with keys, and this node has none, so every"
            " client could read and change it. Give the node a secret or `[node.security]`. If that"
            f" is meant, delete {config.data / SECURED_NAME}.",
            path=str(config.data),
        )
