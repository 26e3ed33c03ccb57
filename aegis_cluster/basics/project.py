"""Finds the project that a program or a command runs in, from any of its subdirectories."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final

PROJECT_FILE: Final = "aegis.toml"
NODES_DIRECTORY: Final = "nodes"


def project_directory() -> Path:
    """Return the nearest directory with a project file or node files, or else the current one."""
    try:
        here = Path.cwd()
        for directory in (here, *here.parents):
            # Anybody may leave a file in a directory such as /tmp.
            if directory != here and directory.stat().st_mode & stat.S_ISVTX:
                break
            if os.path.exists(directory / PROJECT_FILE) or has_node_files(directory):
                return directory
    except OSError:  # the current directory is deleted, or sudo forbids a look
        return Path()
    return here


def has_node_files(directory: Path) -> bool:
    return any((directory / NODES_DIRECTORY).glob("*.toml"))


def is_nodes_directory(path: Path) -> bool:
    """Whether a path stands for a local cluster, and not for the data of an embedded engine."""
    return path.name == NODES_DIRECTORY and has_node_files(path.parent)
