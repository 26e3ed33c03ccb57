"""Keys in runs with real processes: every second seed has them, as clusters of several machines do.

Keys change how links begin and what they cost, so both kinds need runs with faults. A run names the
client's key in the environment, as an operator would, where its engines, commands and client
processes of any release find it.
"""

from __future__ import annotations

import argparse
import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.config import load_streaming_config
from aegis_cluster.node.local_cluster.local_keys import KEYS_DIRECTORY
from aegis_cluster.security.handshakes import connect_with
from aegis_cluster.security.keys import configured_keys, load_client_keys, load_pair, load_public

if TYPE_CHECKING:
    from collections.abc import Iterator

    import zmq

    from aegis_cluster.security.keys import LinkKeys


def has_keys(seed: int, wanted: bool | None = None) -> bool:
    """Whether the run of a seed has keys. wanted: the value of the option."""
    return seed % 2 == 1 if wanted is None else wanted


def add_keys_option(parser: argparse.ArgumentParser) -> None:
    """Add `--keys` and `--no-keys`."""
    parser.add_argument(
        "--keys",
        action=argparse.BooleanOptionalAction,
        help="encrypt all links of real nodes, or none; default: with odd seeds",
    )


def about_keys(keys: bool) -> str:
    """The words for a report."""
    return "with keys" if keys else "without keys"


@contextmanager
def using_keys(directory: Path, keys: bool) -> Iterator[None]:
    """If the cluster of this directory has keys, all clients use them until the end of the block.
    The files may be written later."""
    folder = directory.absolute() / NODES_DIRECTORY / KEYS_DIRECTORY
    names = {
        "AEGIS_STREAMING__SECURITY__KEY": str(folder / "client.key"),
        "AEGIS_STREAMING__SECURITY__SERVERS": str(folder / "peers"),
    }
    with patch.dict(os.environ, names if keys else {}):
        yield


def link_keys() -> LinkKeys | None:
    """The keys in use, for calls that do not read the settings."""
    keys = configured_keys(load_streaming_config())
    return None if keys is None else load_client_keys(keys)


def give_keys(socket: zmq.Socket[Any], node: str, *, key_name: str = "client") -> None:
    """Prepare a socket to connect to this node with the named key, if keys are in use."""
    keys = configured_keys(load_streaming_config())
    if keys is not None:
        _, server = load_public(Path(keys.servers) / f"{node}.pub")
        connect_with(socket, load_pair(Path(keys.key).with_stem(key_name)), server)
