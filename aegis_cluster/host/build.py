"""Finds out which build of the package runs: pure Python, or with compiled parts."""

from __future__ import annotations

import os
from importlib.machinery import EXTENSION_SUFFIXES


def is_compiled() -> bool:
    """Whether this Python finds a compiled module; to import one would take longer."""
    package = os.path.dirname(os.path.dirname(__file__))
    return os.path.exists(os.path.join(package, "raft", f"replica{EXTENSION_SUFFIXES[0]}"))


def build_name(codec: str) -> str:
    """Return the words for `aegis --version`.

    codec: the `NAME` of the record codec in use.
    """
    if is_compiled():
        return "compiled" if codec == "compiled" else "compiled modules, Python codec"
    return "compiled codec" if codec == "compiled" else "pure Python"
