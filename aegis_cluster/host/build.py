"""Tells which build of the package runs: pure Python, or the one with compiled modules."""

from __future__ import annotations

import os
from importlib.machinery import EXTENSION_SUFFIXES


def is_compiled() -> bool:
    """Whether this Python finds a compiled module; to import one would take longer."""
    package = os.path.dirname(os.path.dirname(__file__))
    return os.path.exists(os.path.join(package, "raft", f"replica{EXTENSION_SUFFIXES[0]}"))
