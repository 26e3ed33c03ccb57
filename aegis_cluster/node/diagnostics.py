"""Diagnostics of a node's machine and settings, for `status`, metrics and `aegis doctor`.

A running shard reports them in its status, and the command measures them for a stopped node.
"""

from __future__ import annotations

import math
import os
import shutil
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.config import is_loopback
from aegis_cluster.host import sizing, system
from aegis_cluster.host.control_group import Cgroup
from aegis_cluster.limits import MIB
from aegis_cluster.node.deaths import recent_process_exits

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node_config import NodeConfig

LOW_SHARE: Final = 10
LOW_BYTES_MIN: Final = 128 * MIB
LOW_BYTES_MAX: Final = 20 * 1_024 * MIB


def node_diagnostics(config: NodeConfig, *, is_embedded: bool = False) -> dict[str, Any]:
    """Return plain values. Those about limits are this process's.

    is_embedded: then nothing listens at the node's own address.
    """
    return {
        **machine_diagnostics(config.data, config.disk_warning_bytes),
        "shards": config.shards,
        "durability": config.durability,
        "memory": {
            "limit_bytes": config.memory_limit,
            "least_bytes": sizing.least_bytes(config.shards, config.gateway_count),
        },
        "doors": [
            listener
            for listener in _listeners(config)
            if not is_embedded or listener["kind"] != "native"
        ],
    }


def machine_diagnostics(directory: Path, warning_bytes: int | None = None) -> dict[str, Any]:
    """Return the diagnostics that need no configuration file. The directory need not exist yet."""
    wall_ms = time.time_ns() // 1_000_000
    diagnostics: dict[str, Any] = {
        "wall_ms": wall_ms,
        "is_clock_synchronised": system.is_clock_synchronised(),
        "open_files_limit": system.open_files_limit(),
        "cores": math.ceil(Cgroup().cores()),
        "deaths": [
            msgspec.structs.asdict(death) | {"ago_ms": max(0, wall_ms - death.at_ms)}
            for death in recent_process_exits(directory)
        ],
    }
    with suppress(OSError):
        usage = shutil.disk_usage(nearest_folder(directory))
        size = usage.used + usage.free  # without what only root may use
        low = low_bytes(size) if warning_bytes is None else warning_bytes
        diagnostics["disk"] = {"bytes": size, "free_bytes": usage.free, "is_low": usage.free < low}
    return diagnostics


def low_bytes(size: int) -> int:
    """The free space below which a disk of this size is about to be full."""
    return min(max(size // LOW_SHARE, min(LOW_BYTES_MIN, size // 2)), LOW_BYTES_MAX)


def nearest_folder(path: Path) -> Path:
    return next((folder for folder in (path, *path.parents) if os.path.isdir(folder)), path)


def _listeners(config: NodeConfig) -> list[dict[str, Any]]:
    """Return where the node listens, and what guards each address."""
    has_tls = config.tls.certificate is not None
    listeners = [("native", config.listens_at, config.base_port, config.has_keys, config.has_keys)]
    for key, (host, port) in config.gateway_addresses:
        kind = key.removesuffix("_listeners")
        has_login = kind != "http_metrics" and config.asks_login(kind)
        listeners.append((kind, host, port, has_login, has_tls))
    return [
        {
            "kind": kind,
            "host": host,
            "port": port,
            "is_local": is_loopback(host),
            "has_login": has_login,
            "is_exempt": kind in config.without_login,
            "public_url": config.http_public_url if kind == "http" else None,
            "is_encrypted": is_encrypted,
            "has_data": kind in ("native", "kafka") or (kind == "http" and config.serves_data),
        }
        for kind, host, port, has_login, is_encrypted in listeners
    ]
