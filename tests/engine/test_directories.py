"""An engine reports a directory of the wrong kind, and a cluster that does not answer."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.engine import streaming_engine
from aegis_cluster.errors import ConfigError, Unavailable
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, ensure_nodes

if TYPE_CHECKING:
    from pathlib import Path


async def enter(entered: StreamingEngine) -> None:
    async with entered:
        pass


def test_an_engine_refuses_the_directory_of_a_cluster(tmp_path: Path) -> None:
    """The error does not call the directory corrupt."""
    asyncio.run(enter(StreamingEngine.open(tmp_path / "data" / "node-1")))
    with pytest.raises(ConfigError, match="holds the nodes of a cluster, node-1"):
        asyncio.run(enter(StreamingEngine.open(tmp_path / "data")))


def test_a_cluster_refuses_the_directory_of_an_engine(tmp_path: Path) -> None:
    asyncio.run(enter(StreamingEngine.open(tmp_path / "data")))
    with pytest.raises(ConfigError, match=r"belongs to an application.* up --from \./data"):
        ensure_nodes(tmp_path, ClusterOptions())


def test_an_engine_that_waits_for_its_cluster_logs_that(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(streaming_engine, "CONNECT_NOTICE_S", 0.0)
    address = f"tcp://127.0.0.1:{free_base_port()}"
    with pytest.raises(Unavailable):
        asyncio.run(enter(StreamingEngine.connect(address, request_timeout=0.5)))
    assert f"No node answers yet at {address}. The engine retries for 0.5 seconds." in caplog.text
