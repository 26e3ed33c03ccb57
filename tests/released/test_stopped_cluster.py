"""A stopped cluster of every release starts with today's program, and can be finalized."""

from __future__ import annotations

import asyncio
import json

import pytest

from aegis_cluster import StreamingEngine, versions
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes
from chaos.rolling.programs import PREVIOUS, TODAY, CommandFailed, NotThere, released
from tests.integration.golden import unpack
from tests.released import every, gateways, program, stopped
from tests.released.record import run
from tests.released.secret_cluster import SecretCluster

pytestmark = [pytest.mark.processes, pytest.mark.timeout(400)]


async def write_and_read(bootstrap: str) -> list:
    async with StreamingEngine.connect(bootstrap) as engine:
        await engine.publish("plain", "finalized")
        return [message.payload for message in await program.read_all(engine, "plain")]


@every("cluster.tar.gz", "never-finalized-cluster.tar.gz")
def test_it_continues_with_everything_and_is_finalized_in_one_step(file, tmp_path):
    try:
        old = released(PREVIOUS)
    except NotThere as reason:
        pytest.skip(str(reason))
    client = old if file.parent.name == PREVIOUS else TODAY
    folder, theirs = tmp_path / "cluster", versions.name_of(versions.FLOOR)
    stopped.restore(file, folder)
    nodes = load_nodes(folder)

    def release() -> dict:
        return json.loads(TODAY.aegis(folder, "cluster", "status", "--json"))["release"]

    try:
        TODAY.aegis(folder, "cluster", "up")
        if nodes[0].config.kafka:
            asyncio.run(gateways.go_on(gateways.Doors(*stopped.listeners_of(folder), "PLAIN")))
        run(client, "tests.released.program", folder, "go-on", bootstrap_of(nodes))
        assert release() == {"finalized": theirs, "way_back": theirs}
        TODAY.aegis(folder, "cluster", "finalize")
        assert release() == {"finalized": versions.name_of(versions.NEWEST), "way_back": None}
        found = asyncio.run(write_and_read(bootstrap_of(nodes)))
        assert found[70:] == ["committed", "again", "finalized"]
    finally:
        TODAY.aegis(folder, "cluster", "down")


@every("secret-cluster.tar.gz", older=pytest.mark.release)
def test_a_cluster_formed_from_a_secret_keeps_its_credentials(file, tmp_path, monkeypatch):
    folder = tmp_path / "cluster"
    unpack(file, folder)
    for private in (folder / "secret", *folder.glob("*.credential")):
        private.chmod(0o600)

    def consume(user: str, topic: str) -> list[int]:
        words = "consume", topic, "--from", "earliest", "--to-end", "--bootstrap", cluster.bootstrap
        with monkeypatch.context() as patch:
            patch.setenv("AEGIS_CREDENTIAL_FILE", f"{user}.credential")
            lines = TODAY.aegis(folder, *words, "--json").splitlines()
        return [json.loads(line)["payload"] for line in lines]

    with SecretCluster(TODAY, folder).running() as cluster:
        status = json.loads(cluster.administer("cluster status --ready --wait 3m --json"))
        assert status["release"]["way_back"] == versions.name_of(versions.FLOOR)
        assert consume("billing", "invoices") == [1, 2]
        with pytest.raises(CommandFailed, match="lacks the permission"):
            consume("billing", "salaries")
        with pytest.raises(CommandFailed, match="is revoked"):
            consume("former", "invoices")
        cluster.administer("cluster finalize")
        cluster.administer("keys issue billing --out second.credential")
        cluster.administer("publish invoices --file invoices.jsonl")
        assert consume("second", "invoices") == [1, 2, 1, 2]
