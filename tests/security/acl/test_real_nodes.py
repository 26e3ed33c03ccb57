"""The table of native requests, against real nodes with keys."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.admin.acls import change_rules, set_mode
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import Forbidden
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, bootstrap_of, ensure_nodes
from aegis_cluster.security.acl.model import Caller, Mode
from aegis_cluster.security.keys import (
    ClientKeys,
    load_client_keys,
    new_pair,
    write_new_pair,
    write_public,
)
from tests.cluster_directory import Directory
from tests.security.acl import native
from tests.security.acl.cluster import everything
from tests.security.acl.table import USER, wrong_rows

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def directory(tmp_path):
    """One node that accepts the keys `client` and `USER`."""
    directory, pair = Directory(tmp_path, 0), new_pair(USER)
    ensure_nodes(tmp_path, ClusterOptions(1, 1, free_base_port(), True))
    write_new_pair(pair, tmp_path / "nodes/keys")
    write_public(pair, tmp_path / f"nodes/keys/clients/{USER}.pub")
    try:
        directory.run("cluster", "up", "--timeout", "90s")
        yield directory
    finally:
        directory.run("cluster", "down")


@pytest.mark.release
def test_each_request_is_refused_or_served_as_declared(directory):
    bootstrap, folder = bootstrap_of(directory.nodes()), directory.path / "nodes/keys"

    def keys(name):
        return ClientKeys(folder / f"{name}.key", folder / "peers")

    async def connect(**named):
        return ClusterClient([bootstrap], keys=load_client_keys(keys(USER)), **named)

    with asyncio.Runner() as runner:
        admin = runner.run(StreamingEngine.connect(bootstrap, keys=keys("client")).start())
        user, pretender = runner.run(connect()), runner.run(connect(caller=Caller("client")))

        async def set_rules(added, removed):
            await change_rules(admin.cluster, added, removed, admin.deadline(60))

        async def enforce():
            await set_rules(everything("client"), [])
            await set_mode(admin.cluster, Mode.ENFORCE, admin.deadline(60))
            with pytest.raises(Forbidden, match="no gateway's"):
                await pretender.connect(pretender.deadline(60))

        try:
            log = runner.run(native.prepare(admin))
            runner.run(enforce())
            wrong = wrong_rows(
                native.cases(log),
                lambda *changes: runner.run(set_rules(*changes)),
                lambda request: runner.run(native.is_served(user, request)),
            )
        finally:
            for client in (pretender, user, admin):
                runner.run(client.close())
    assert wrong == []
