"""An engine works without aiokafka, which has no wheel for some systems."""

import subprocess
import sys

import pytest

from aegis_cluster import sync
from tests.cluster_directory import ENVIRONMENT

pytestmark = [pytest.mark.processes, pytest.mark.slow]

PROGRAM = """
import sys
sys.modules["aiokafka"] = None
from aegis_cluster.sync import StreamingEngine

with StreamingEngine.open(sys.argv[1]) as engine:
    engine.publish("t", {"n": 2}, key="k", headers={"h": "v"})
    assert [message.payload["n"] for message in engine.history("t", 9)] == [1, 2]
"""


def test_it_reads_and_writes_the_same_data(tmp_path):
    with sync.StreamingEngine.open(tmp_path) as engine:
        engine.create_topic("t")
        engine.publish("t", {"n": 1})
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], env=ENVIRONMENT, check=True)
    with sync.StreamingEngine.open(tmp_path) as engine:
        last = engine.history("t", 9)[1]
        assert (last.payload, last.key, dict(last.headers)) == ({"n": 2}, "k", {"h": "v"})
