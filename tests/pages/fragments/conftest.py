"""The directory, the engine and the database server with which fragments run."""

from __future__ import annotations

import sys

import pytest

from aegis_cluster.sync import StreamingEngine
from aegis_cluster.testing.postgres_server import postgres
from tests.waiting import WAIT_MAX_S


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    """Commands import the reader's modules from there, and no other test must find those."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("AEGIS_BOOTSTRAP", raising=False)
    for name in ("metrics", "views"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield
    for module in tmp_path.glob("*.py"):
        sys.modules.pop(module.stem, None)


@pytest.fixture
def engine(tmp_path, monkeypatch):
    """A blocking engine on ./data, which commands use too."""
    monkeypatch.setenv("AEGIS_BOOTSTRAP", "./data")
    with StreamingEngine.connect(tmp_path / "data", request_timeout=WAIT_MAX_S) as engine:
        yield engine


@pytest.fixture
def server():
    with postgres() as server:
        yield server
