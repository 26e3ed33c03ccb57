"""Clients and running clusters from before `versions.FLOOR` are refused, and nothing changes."""

import json
import subprocess
import sys
import zlib

import pytest

from aegis_cluster import versions
from aegis_cluster.errors import UnsupportedVersion
from aegis_cluster.node.directory.run_file import RUN_NAME
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes
from aegis_cluster.sync import StreamingEngine
from chaos.rolling.programs import TODAY, CommandFailed, released
from tests.integration.cluster import cluster
from tests.released import FOLDER, stopped

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

CLIENT = """
import asyncio, sys
from aegis_cluster import StreamingEngine

async def main():
    async with StreamingEngine.connect(sys.argv[1]) as engine:
        await engine.create_topic("t")

asyncio.run(main())
"""
UP = """
import os, runpy

def spawn(program, command, environment, file_actions, setsid):
    return os.posix_spawnp("setsid", ["setsid", *command], environment, file_actions=file_actions)

os.posix_spawn = spawn
runpy.run_module("aegis_cluster.cli", run_name="__main__")
"""
"""Release 0.1 starts its nodes with an option that some builds of Python lack."""
REMEDY = "Run `aegis cluster finalize` while all of them run release 0.7"


def files_of(node) -> set:
    """All but the note of which process was started last."""
    paths = [p for p in node.config.data.rglob("*") if p.is_file() and p.name != RUN_NAME]
    return {(str(path), zlib.crc32(path.read_bytes())) for path in paths}


def test_older_clients_are_told_what_to_install(old, tmp_path):
    with cluster(tmp_path, nodes=1, shards=1) as running:
        for release in "0.1.0", "0.6.0", old.version:
            command = [sys.executable, "-P", "-c", CLIENT, running.bootstrap]
            environment = released(release).environment
            done = subprocess.run(command, env=environment, capture_output=True, text=True)
            is_told = "Install aegis-cluster 0.8 in the client's environment" in done.stderr
            assert (is_told, done.returncode) == (release != old.version, is_told), done.stderr


def test_a_cluster_that_was_never_finalized_is_not_upgraded_node_by_node(old, tmp_path):
    folder = tmp_path / "cluster"
    stopped.restore(FOLDER / "0.7.0" / "never-finalized-cluster.tar.gz", folder)
    first, *_ = nodes = load_nodes(folder)

    def status() -> dict:
        return json.loads(TODAY.aegis(folder, "cluster", "status", "--json"))

    try:
        old.aegis(folder, "cluster", "up")
        with pytest.raises(CommandFailed, match=REMEDY):
            TODAY.aegis(folder, "cluster", "restart", first.name)
        assert [node["alive"] for node in status()["nodes"]] == [True] * 3
        with (
            pytest.raises(UnsupportedVersion, match=REMEDY),
            StreamingEngine.connect(bootstrap_of(nodes)),
        ):
            pass

        old.aegis(folder, "cluster", "kill", first.name)
        before = files_of(first)
        with pytest.raises(CommandFailed, match=REMEDY):
            TODAY.aegis(folder, "node", "run", "--config", str(first.file))
        with pytest.raises(CommandFailed, match=REMEDY):
            TODAY.aegis(folder, "cluster", "up")
        assert files_of(first) ^ before == set()

        old.aegis(folder, "cluster", "up")
        assert status()["release"]["finalized"] == "0.2"
        TODAY.aegis(folder, "cluster", "finalize")
        TODAY.aegis(folder, "cluster", "restart", first.name)
        assert status()["release"]["way_back"] == versions.name_of(versions.FLOOR)
    finally:
        TODAY.aegis(folder, "cluster", "down")


@pytest.mark.parametrize("release", ["0.6.0", pytest.param("0.1.0", marks=pytest.mark.release)])
def test_a_node_does_not_start_beside_those_of_an_older_release(old, tmp_path, release):
    folder, older = tmp_path / "cluster", released(release)
    stopped.restore(FOLDER / release / "cluster.tar.gz", folder)
    first, *_ = load_nodes(folder)
    remedy = "Stop all nodes and start them with release 0.8"
    try:
        up = [sys.executable, "-P", "-c", UP, "cluster", "up"]
        subprocess.run(up, cwd=folder, env=older.environment, check=True)
        with pytest.raises(CommandFailed, match=remedy):
            TODAY.aegis(folder, "cluster", "restart", first.name)
        older.aegis(folder, "cluster", "kill", first.name)
        before = files_of(first)
        with pytest.raises(CommandFailed, match=remedy):
            TODAY.aegis(folder, "node", "run", "--config", str(first.file))
        assert files_of(first) ^ before == set()
        TODAY.aegis(folder, "cluster", "down")
        TODAY.aegis(folder, "cluster", "up")
    finally:
        TODAY.aegis(folder, "cluster", "down")
