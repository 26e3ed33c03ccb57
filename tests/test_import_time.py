"""`import aegis_cluster` loads few modules, because loading takes most of its time."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

LOADED = """
import json, sys
before = set(sys.modules)
from {package} import StreamingEngine
print(json.dumps(sorted(set(sys.modules) - before)))
"""
ON_FIRST_USE = {
    "aegis_cluster.broker",
    "aegis_cluster.client.connection.cluster",
    "aegis_cluster.client.publish",
    "aegis_cluster.client.read",
    "aegis_cluster.client.subscriptions",
    "aegis_cluster.config",
    "aegis_cluster.security",
    "aegis_cluster.wire",
    "aiokafka",
    "click",
    "cramjam",
    "google_crc32c",
    "msgspec",
    "psutil",
    "pysyncobj",
    "rich",
    "tomllib",
    "zmq",
}


@pytest.mark.parametrize("package", ["aegis_cluster", "aegis_cluster.sync"])
def test_importing_the_engine_loads_no_connection_and_no_broker(package) -> None:
    command = [sys.executable, "-c", LOADED.format(package=package)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert not set(json.loads(done.stdout)) & ON_FIRST_USE


def test_the_process_of_the_cluster_view_does_not_load_cryptography() -> None:
    program = """
import sys
from aegis_cluster.node import view_host
view_host._leave_out_cryptography()
import aegis_cluster.node.view.view
print(*(name for name, module in sys.modules.items() if module))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert {b"pysyncobj", b"cryptography"} & {*done.stdout.split()} == {b"pysyncobj"}
