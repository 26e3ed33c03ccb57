"""Finds the modules, C functions and kernel files that only some systems have."""

from __future__ import annotations

import importlib
import os
import select
from functools import cache
from pathlib import Path
from typing import Any

from aegis_cluster.errors import ConfigError


def _optional(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


fcntl = _optional("fcntl")
msvcrt = _optional("msvcrt")
pwd = _optional("pwd")
resource = _optional("resource")


@cache
def c_function(name: str) -> Any:
    """A function of the C library; None if it is missing, or if Python cannot call C."""
    try:
        import ctypes

        return getattr(ctypes.CDLL(None), name, None)
    except ImportError, OSError, TypeError:
        return None


def kernel_text(path: str) -> str:
    """The content of a file of Linux's kernel; "" if there is none."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""


def sysctl(name: str) -> str:
    """A text of macOS's kernel; "" if there is none."""
    ask = c_function("sysctlbyname")
    if ask is None:
        return ""
    import ctypes

    text = ctypes.create_string_buffer(256)
    size = ctypes.c_size_t(len(text))
    failed = ask(name.encode(), text, ctypes.byref(size), None, ctypes.c_size_t(0))
    return "" if failed else text.value.decode(errors="replace")


def require_nodes() -> None:
    """Raise `ConfigError` on a system that can only run clients."""
    if fcntl is None or not (hasattr(os, "pread") and hasattr(select, "poll")):
        raise _only_clients()


def _only_clients() -> ConfigError:
    return ConfigError(
        "Nodes, their files and `StreamingEngine.open` need Linux or macOS. Run a node there, or in"
        " WSL or Docker, and connect to it."
    )


def required_for_nodes(module: object, name: str) -> Any:
    """A call that only nodes need, and that has no substitute. Raises `ConfigError`."""
    call = getattr(module, name, None)
    if call is None:
        raise _only_clients()
    return call
