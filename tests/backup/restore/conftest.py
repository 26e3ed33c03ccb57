"""An embedded engine that is backed up, and the command that restores it."""

from __future__ import annotations

import pytest

from aegis_cluster import sync
from aegis_cluster.cli.app import run
from tests.waiting import WAIT_MAX_S


class RestoreDirectories:
    """The directories `old`, `backups` and `new`."""

    def __init__(self, path, capsys):
        self.old, self.backups, self.new = path / "old", path / "backups", path / "new"
        self._capsys = capsys

    def open(self, directory):
        return sync.StreamingEngine.open(directory, request_timeout=WAIT_MAX_S)

    def restore(self, *options, code=0):
        """Run the command, and return all that it has printed."""
        self._capsys.readouterr()
        result = run(["backup", "restore", str(self.backups), *map(str, options)])
        said = " ".join("".join(self._capsys.readouterr()).split())
        assert result == code, said
        return said

    def restore_embedded(self, *options, code=0):
        return self.restore("--embedded", "--into", self.new, *options, code=code)


@pytest.fixture
def site(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("AEGIS_BOOTSTRAP", raising=False)
    return RestoreDirectories(tmp_path, capsys)


@pytest.fixture
def orders(site):
    """Two backups of the topic `orders`: with one message, and with two."""
    with site.open(site.old) as engine:
        engine.create_topic("orders")
        for payload in ("first", "second"):
            engine.publish("orders", payload)
            engine.backup(site.backups)
    return site
