"""A project that has installed the package has the fixture `kafka`, without any setting."""

from __future__ import annotations

import subprocess
import sys

import pytest

TESTS = """
import sys
import pytest
from confluent_kafka import Producer

@pytest.mark.parametrize("turn", range(2))
def test_mine(kafka, turn):
    assert "@pytest_ar" in globals()
    assert "@pytest_ar" not in vars(sys.modules["aegis_cluster.engine"])  # rewriting is slow
    assert any(hasattr(finder, "mark_rewrite") for finder in sys.meta_path)
    producer = Producer(kafka.producer_config)
    assert producer.list_topics(timeout=60).topics == {}
    producer.produce("orders", b"1")
    assert producer.flush(60) == 0
    assert sum(one.high_watermark for one in kafka.engine.offsets("orders").values()) == 1
"""


@pytest.mark.base
@pytest.mark.processes
def test_each_test_gets_an_empty_broker(tmp_path, monkeypatch):
    """Also if temporary files have a path that is too long for a socket."""
    (long := tmp_path / ("long" * 30)).mkdir()
    monkeypatch.setenv("TMPDIR", str(long))
    (tmp_path / "test_mine.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "test_mine.py"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "2 passed" in ended.stdout, ended.stdout + ended.stderr
