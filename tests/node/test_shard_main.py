"""The steps of a shard's process before it serves."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.node import log_files
from aegis_cluster.node.directory.format_plan import format_nodes
from aegis_cluster.node.directory.identity import PLAN_NAME
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, ensure_nodes
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.sync import StreamingEngine
from tests.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = [pytest.mark.processes, pytest.mark.slow]

SHOW = """
import os, sys
from pathlib import Path
from aegis_cluster.broker.loop import ShardLoop
from aegis_cluster.node_config import load_node_config
from aegis_cluster.ids import ShardId
from aegis_cluster.node import shard_main

def show(loop):
    offsets = {str(one.name): one.high_watermark for one in loop.shard.manager.partitions.values()}
    print(offsets["orders/0"])

ShardLoop.run = show
shard_main.run(load_node_config(Path(sys.argv[1])), ShardId(0), "boot", None)
"""


def is_known_to_be_committed(data: Path) -> bool:
    (place,) = log_files.find("orders/0", [data])
    (found,) = log_files.inspect(place, frames=False)["partitions"]
    known = found["checkpoint"]  # None before the first checkpoint
    return known is not None and known["commit_index"] == found["last_index"]


def test_a_shard_applies_its_logs_before_it_answers_requests(tmp_path: Path) -> None:
    """Otherwise early requests would wait for seconds."""
    (node,) = ensure_nodes(tmp_path, ClusterOptions(1, 1, free_base_port(nodes=1)))
    with StreamingEngine.open(node.config.data) as engine:
        engine.create_topic("orders")
        engine.publish_many("orders", range(50))
        wait_until(lambda: is_known_to_be_committed(node.config.data), "a checkpoint tells it")
    format_nodes(RealDisk(), [node.config], str(tmp_path / "nodes" / PLAN_NAME))
    shown = subprocess.run(
        [sys.executable, "-c", SHOW, str(node.file)], capture_output=True, text=True, check=True
    )
    assert shown.stdout == "50\n"
