"""An operator can replace a node that is lost during an upgrade, and finalize the cluster then."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import versions
from chaos.rolling.cluster import started
from chaos.rolling.programs import TODAY, CommandFailed

if TYPE_CHECKING:
    from pathlib import Path

    from chaos.rolling.programs import Program

pytestmark = [pytest.mark.versions, pytest.mark.timeout(900)]


def test_finalize_names_the_missing_node_and_works_once_it_is_replaced(
    old: Program, tmp_path: Path
) -> None:
    with started(tmp_path, old) as cluster:
        old.aegis(tmp_path, "cluster", "down")
        TODAY.aegis(tmp_path, "cluster", "up")
        cluster.kill("node-3")
        shutil.rmtree(cluster.data("node-3"))
        with pytest.raises(CommandFailed, match="start a new node-3 with an empty data directory"):
            TODAY.aegis(tmp_path, "cluster", "finalize", "--timeout", "3s")
        TODAY.aegis(tmp_path, "cluster", "up")
        said = TODAY.aegis(tmp_path, "cluster", "finalize")
        assert f"the cluster is finalized at release {versions.name_of(versions.NEWEST)}" in said
