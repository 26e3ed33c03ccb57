"""The previous release opens what this one has written, until the cluster is finalized."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from aegis_cluster import versions
from aegis_cluster.node.directory.identity import read_identity
from aegis_cluster.storage.files.disk import RealDisk
from chaos.rolling.programs import TODAY
from tests.released import program, record

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


def run(release, *arguments) -> str:
    """Run `tests.released.program` with a release; return its error output if it fails."""
    command = [sys.executable, "-P", "-m", "tests.released.program", *map(str, arguments)]
    done = subprocess.run(
        command, env=release.environment, capture_output=True, text=True, check=False
    )
    return done.stderr[-4_000:] if done.returncode else ""


def test_a_release_can_continue_with_data_of_this_one(old, tmp_path) -> None:
    assert run(old, tmp_path, "begin") == ""
    asyncio.run(program.store(tmp_path))
    identity = read_identity(RealDisk(), str(tmp_path / "engine"))
    assert identity is not None
    assert identity.release == versions.release_of(old.version), "it was finalized without need"
    assert run(old, tmp_path, "go-on") == ""


@pytest.mark.versions
def test_a_release_can_continue_with_what_came_through_the_doors_of_this_one(old, tmp_path) -> None:
    assert run(old, tmp_path, "begin") == ""
    record.run(TODAY, "tests.released.gateways", "store", tmp_path)
    record.run(old, "tests.released.gateways", "go-on", tmp_path)


def test_a_release_refuses_a_finalized_directory(old, tmp_path) -> None:
    asyncio.run(program.begin(tmp_path))
    ours = versions.name_of(versions.NEWEST)
    assert f"install aegis-cluster {ours} on this node" in run(old, tmp_path, "begin")
