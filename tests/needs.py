"""Marks for tests that need more than Python. Each puts its test into the tier that installs it."""

from __future__ import annotations

import os
import shutil
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.testing import postgres_server
from chaos import control_groups
from chaos.servers import mariadb_server, mysql_server
from chaos.servers.minio_server import MINIO

if TYPE_CHECKING:
    from collections.abc import Callable

COMPOSE = Path(sys.prefix, "compose", "bin", "docker-compose")
HELM = Path(sys.prefix, "helm", "bin", "helm")
PROMTOOL = Path(sys.prefix, "prometheus", "usr", "bin", "promtool")
NODE_IMAGE = Path(sys.prefix, "node-image", "stamp")
AXE = Path(sys.prefix, "axe", "node_modules", "axe-core", "axe.min.js")
CHROMIUM = shutil.which(os.environ.get("AEGIS_CHROMIUM") or "chromium")
NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
PGBOUNCER = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
NFT = shutil.which("nft") or shutil.which("/usr/sbin/nft")
CONDA_PYTHON = Path(os.environ.get("AEGIS_OTHER_PYTHON") or f"{sys.prefix}/conda-python/bin/python")
OTHER_PYTHON = Path(sys.prefix, "python-3.14", "bin", "python")


def needs(tier: str, what: str, is_there: Callable[[], object]) -> pytest.MarkDecorator:
    return getattr(pytest.mark, tier)(needs=what, is_there=is_there)


def needs_postgres(version: int = 14) -> pytest.MarkDecorator:
    what = f"PostgreSQL {version} or newer"
    return needs("databases", what, lambda: postgres_server.version() >= version)


def needs_mysql(version: str = "9") -> pytest.MarkDecorator:
    tier = "databases" if version == "9" else "versions"
    return needs(tier, f"MySQL {version}", lambda: mysql_server.is_there(version))


needs_mariadb = needs("databases", "MariaDB", mariadb_server.is_there)
needs_other_python = needs("databases", "Python 3.14", OTHER_PYTHON.exists)
needs_pgbouncer = needs(
    "databases", "PostgreSQL and PgBouncer", lambda: PGBOUNCER and postgres_server.is_there()
)
needs_minio = needs("databases", "MinIO", MINIO.exists)
needs_root = needs("system", "the rights of root", lambda: os.geteuid() == 0)
needs_nftables = needs("system", "nftables", lambda: NFT)
needs_gcc = needs("system", "GCC", lambda: shutil.which("gcc"))
needs_conda_python = needs("system", "conda's Python", CONDA_PYTHON.exists)
needs_compose = needs("system", "Docker Compose", COMPOSE.exists)
needs_helm = needs("system", "Helm and promtool", lambda: HELM.exists() and PROMTOOL.exists())
needs_prometheus = needs("clients", "Prometheus", PROMTOOL.exists)
needs_kubernetes = needs("kubernetes", "Kubernetes", NODE_IMAGE.exists)
needs_control_groups = needs("release", "root and cgroups of version 1", control_groups.can_be_made)
needs_browser = needs(
    "clients",
    "Chromium, Playwright, axe and nginx",
    lambda: CHROMIUM and NGINX and AXE.exists() and find_spec("playwright"),
)
