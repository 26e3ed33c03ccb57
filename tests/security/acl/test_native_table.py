"""Each native request is refused or served as it is declared."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.broker.acl.permissions import REQUEST_PERMISSIONS
from aegis_cluster.client.admin.acls import change_rules
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import Forbidden
from aegis_cluster.wire.messages.records import AskStatus
from tests.broker.harness import Cluster
from tests.security.acl import native
from tests.security.acl.cluster import keyed
from tests.security.acl.table import USER, wrong_rows


def test_every_request_of_clients_declares_its_needs_and_is_in_the_table():
    kinds = Cluster(1).host(1).alive.env.registry.kinds
    assert set(kinds.values()) == set(REQUEST_PERMISSIONS), "see broker/acl/permissions.py"
    assert set(kinds) == {case.request[0] for case in native.cases(1)}, (
        "see tests/security/acl/native.py"
    )


def test_a_request_that_declares_nothing_is_refused(monkeypatch):
    async def ask(engine):
        endpoint = engine.cluster.metadata.control_endpoints()[0]
        await engine.cluster.ask(endpoint, AskStatus(), engine.deadline(None))

    with keyed(nodes=1) as cluster:
        cluster.enforce()
        monkeypatch.delitem(REQUEST_PERMISSIONS, AskStatus)
        with pytest.raises(Forbidden):
            cluster.run("admin", ask)


class Stays:
    """A user's client that stays connected between the rows."""

    def __init__(self, world, user):
        async def connect():
            return ClusterClient(world.bootstrap.split(","))

        self._program = world.program(user)
        self.cluster = self.run(connect())

    def run(self, work):
        task = self._program.start(work)
        self._program.run_until(task.done, within_us=60_000_000)
        return task.result()


@pytest.mark.simulation
def test_each_request_is_refused_or_served_as_declared():
    with keyed(nodes=1) as cluster:
        log = cluster.run("admin", native.prepare)
        cluster.enforce()
        admin, user = Stays(cluster.world, "admin"), Stays(cluster.world, USER)

        async def set_rules(added, removed):
            deadline = asyncio.get_running_loop().time() + 30
            await change_rules(admin.cluster, added, sorted(removed), deadline)

        wrong = wrong_rows(
            native.cases(log),
            lambda *changes: admin.run(set_rules(*changes)),
            lambda request: user.run(native.is_served(user.cluster, request)),
        )
    assert wrong == []
