"""Fixtures that let commands run on an engine without a cluster."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.cli import connection
from aegis_cluster.cli.app import run
from aegis_cluster.cli.consumers import group_commands
from aegis_cluster.cli.topics import publish
from aegis_cluster.client.publish import delayed
from tests.cli.fake_engine import FakeEngine

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeEngine:
    engine = FakeEngine()
    for module in (connection, publish):
        monkeypatch.setattr(module, "connect", lambda *_: engine)
    monkeypatch.setattr(delayed, "count_of", engine.count_delayed)
    monkeypatch.setattr(group_commands, "describe_all", engine.describe_groups)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("AEGIS_BOOTSTRAP", raising=False)
    return engine


@pytest.fixture
def flights(engine: FakeEngine) -> FakeEngine:
    engine.topics["flights"] = [[], []]
    return engine


@pytest.fixture
def at_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[..., tuple[str, str]]:
    """Runs a command at a terminal of 80 columns; returns its output and its standard error."""
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("NO_COLOR", "1")

    def typed(command: str, *words: str, code: int = 0) -> tuple[str, str]:
        for stream in (sys.stdout, sys.stderr):
            monkeypatch.setattr(stream, "isatty", lambda: True)
        assert run([*command.split(), *words]) == code
        out, err = capsys.readouterr()
        assert max(map(len, f"{out}{err}".split("\n"))) <= 80, f"{out}{err}"
        return out, err

    return typed
