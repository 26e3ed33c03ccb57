"""The next server of a directory continues with exactly the leases that were answered."""

from __future__ import annotations

import errno

import pytest

from aegis_cluster.errors import NotReady
from aegis_cluster.node import lease_file
from aegis_cluster.node.lease_file import LeaseFile
from aegis_cluster.wire.messages.records import LeaseAction


def ask(path, action, holder, token=0):
    """Each request goes to a new server."""
    server = LeaseFile(path / "leases", holders_remain=True)
    return server.answer(LeaseAction(action, "job", holder, token, 10_000))


def test_a_renewal_and_a_release_outlive_the_server(tmp_path, monkeypatch):
    monkeypatch.setattr(lease_file, "steady_s", lambda: 0)
    token = ask(tmp_path, "acquire", "ann").token
    monkeypatch.setattr(lease_file, "steady_s", lambda: 8)
    assert ask(tmp_path, "renew", "ann", token).outcome == "granted"
    monkeypatch.setattr(lease_file, "steady_s", lambda: 16)
    assert ask(tmp_path, "acquire", "bob").outcome == "held"
    assert ask(tmp_path, "release", "ann", token).outcome == "released"
    assert ask(tmp_path, "acquire", "bob").token > token


def test_a_lease_that_cannot_be_stored_is_not_granted(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(type(tmp_path), "write_bytes", full)
    with pytest.raises(NotReady, match="cannot be stored"):
        ask(tmp_path, "acquire", "ann")
