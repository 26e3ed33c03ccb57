"""Tests use the newest installed PostgreSQL server, or the configured one."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from aegis_cluster.errors import ConfigError
from aegis_cluster.testing import postgres_server

if TYPE_CHECKING:
    from pathlib import Path


def server(directory: Path, says: str) -> Path:
    """Create a directory with a fake `postgres` program that only prints its version."""
    directory.mkdir()
    program = directory / "postgres"
    program.write_text(f"#!/bin/sh\necho '{says}'\n")
    program.chmod(0o755)
    return directory


def test_the_newest_postgres_server_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres_server, "runner", dict)  # only the test's user can read its files
    places = [
        server(tmp_path / "old", "postgres (PostgreSQL) 9.6.24"),
        server(tmp_path / "new", "postgres (PostgreSQL) 18.6 (Debian 18.6-0+deb12u1)"),
        tmp_path / "none",
    ]
    monkeypatch.setattr(postgres_server, "_folders", lambda: places)
    assert postgres_server.version() == 18
    monkeypatch.setattr(postgres_server, "_folders", lambda: places[::2])
    assert postgres_server.version() == 9


def test_only_the_configured_postgres_directory_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AEGIS_POSTGRES_BIN", str(tmp_path))
    assert not postgres_server.is_there()
    with pytest.raises(ConfigError, match="AEGIS_POSTGRES_BIN"), postgres_server.postgres():
        pass
