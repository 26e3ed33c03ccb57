"""Reads and writes a node's address book: the last known addresses of all nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster import versions
from aegis_cluster.cluster.address_book import AddressBook
from aegis_cluster.errors import AegisError
from aegis_cluster.storage.files.checked_file import read_typed, write_checked
from aegis_cluster.storage.inspect.read_only import ReadOnlyDisk

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.storage.files.disk import Disk

ADDRESSES_NAME: Final = "addresses"
_VERSION: Final = versions.ADDRESSES.newest


def read_address_book(data: Path) -> AddressBook | None:
    """Releases up to 0.2 write no such file, and a damaged one is written again."""
    disk = ReadOnlyDisk()
    path = f"{data}/{ADDRESSES_NAME}"
    try:
        return read_typed(disk, path, kind=ADDRESSES_NAME, version=_VERSION, shape=AddressBook)
    except AegisError, OSError:
        return None


def has_other_nodes(data: Path) -> bool:
    """Whether the node of this directory last ran in a cluster with others."""
    book = read_address_book(data)
    return book is not None and len(book.nodes.keys() - book.removed) > 1


def write_address_book(disk: Disk, data: Path, book: AddressBook) -> None:
    path = f"{data}/{ADDRESSES_NAME}"
    body = msgspec.to_builtins(book)
    write_checked(disk, path, kind=ADDRESSES_NAME, version=_VERSION, body=body)
