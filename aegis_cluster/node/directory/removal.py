"""The file `decommissioned`, by which a node remembers that it has left its cluster for good.

So it refuses to start even when all the nodes that it has known are gone too.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError
from aegis_cluster.host import owners

if TYPE_CHECKING:
    from pathlib import Path

REMOVED_NAME: Final = "decommissioned"


def note_removed(data: Path, why: str) -> None:
    """Store that the node was removed. If the file is lost, the other nodes refuse this one
    again."""
    with suppress(OSError):
        (data / REMOVED_NAME).write_text(f"{why}\n", encoding="utf-8")
        owners.give(data / REMOVED_NAME)


def is_removed(data: Path) -> bool:
    return os.path.exists(data / REMOVED_NAME)


def require_member(data: Path) -> None:
    """Raise `ConfigError` if the node of this directory was removed."""
    try:
        why = (data / REMOVED_NAME).read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return
    raise ConfigError(why or f"The node of {data} was removed from its cluster.", path=str(data))
