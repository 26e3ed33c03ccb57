"""`aegis stream` describes processors and runs workers, one of which is killed on a real node."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, SubscribeConfig, TopicConfig, sync
from aegis_cluster.cli.app import run
from tests.integration.cluster import cluster
from tests.pages.blocks import ROOT
from tests.waiting import wait_until

if TYPE_CHECKING:
    from pathlib import Path

MODULE = """
import time
from aegis_cluster.stream import Count, StreamProcessor

def slowly(value):
    time.sleep(0.0005)
    return value

def make(engine):
    processor = StreamProcessor(engine, "app", state_dir="states")
    source = processor.source("in").map(slowly)
    source.sink("copies")
    return source.key_by(lambda n: n % 3).aggregate(Count()).sink("counts")

number = 5
"""
COUNT = 4_200


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    name = f"processor_of_{tmp_path.name}".replace("-", "_")
    (tmp_path / f"{name}.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    return name


def test_describe_shows_the_steps_of_a_processor(
    module: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["stream", "describe", f"{module}:make"]) == 0
    assert capsys.readouterr().out.startswith("Application app\n")
    assert run(["stream", "describe", f"{module}:make", "--mermaid"]) == 0
    assert capsys.readouterr().out.startswith("flowchart LR\n")


@pytest.mark.parametrize(
    ("target", "reported"),
    [
        (":processor", 'is not like "metrics:processor"'),
        ("no_such_module:make", "there is no module no_such_module"),
        ("{}:nothing", "has no nothing"),
        ("{}:number", "is int, not a StreamProcessor"),
    ],
)
def test_invalid_processor_targets_are_refused(
    module: str, target: str, reported: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["stream", "run", target.format(module)]) == 2
    assert reported in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_killed_worker_loses_and_repeats_no_record(
    module: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with cluster(tmp_path, nodes=1) as nodes:
        started: list[subprocess.Popen[bytes]] = []

        async def publish() -> None:
            async with nodes.engine() as engine:
                for topic in ("in", "copies", "counts"):
                    await engine.create_topic(topic, TopicConfig(partitions=2))
                messages = [Message(f"k{n}", n) for n in range(COUNT)]
                await engine.publish_many("in", messages)

        def copies() -> int:
            async def ask() -> int:
                async with nodes.engine() as engine:
                    found = await engine.offsets("copies")
                    return sum(offsets.last_stable_offset for offsets in found.values())

            return asyncio.run(ask())

        async def check() -> None:
            async with nodes.engine() as engine, asyncio.timeout(100):
                found = await _read(engine, "copies", COUNT)
                assert Counter(found) == Counter(range(COUNT))
                counted = await _read(engine, "counts", COUNT)
                assert Counter(counted) == Counter(3 * list(range(1, COUNT // 3 + 1)))

        asyncio.run(publish())
        try:
            for _ in range(2):
                arguments = ["stream", "run", f"{module}:make", "--bootstrap", nodes.bootstrap]
                started.append(
                    subprocess.Popen(
                        [sys.executable, "-m", "aegis_cluster.cli", *arguments],
                        cwd=tmp_path,
                        env=os.environ | {"PYTHONPATH": str(ROOT)},
                    )
                )
            wait_until(lambda: copies() > COUNT // 8, "work is under way", 60)
            started[0].kill()
            asyncio.run(check())
            started[1].send_signal(signal.SIGTERM)
            assert started[1].wait(30) == 0
            totals = r"has stopped: [1-9][\d,]* read, [1-9][\d,]* written, 0 late, 0 skipped\."
            assert re.search(totals, capfd.readouterr().err)
        finally:
            for process in started:
                process.kill()
                process.wait()


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_to_the_end_that_is_cut_short_does_not_report_success(
    module: str, tmp_path: Path
) -> None:
    talking = MODULE.replace("time.sleep(0.0005)", "print(value, flush=True)")
    (tmp_path / f"{module}.py").write_text(talking)
    with sync.StreamingEngine.connect("./log") as engine:
        for topic in ("in", "copies", "counts"):
            engine.create_topic(topic)
        with engine.producer(transactional_id="open") as producer:
            engine.publish("in", 1)
            with producer.transaction() as transaction:
                transaction.send("in", 2).result()  # the end comes only after this transaction
                arguments = [
                    "stream",
                    "run",
                    f"{module}:make",
                    "--until-end",
                    "--bootstrap",
                    "./log",
                ]
                with subprocess.Popen(
                    [sys.executable, "-m", "aegis_cluster.cli", *arguments],
                    env=os.environ | {"PYTHONPATH": str(ROOT)},
                    stdout=subprocess.PIPE,
                ) as process:
                    assert process.stdout is not None
                    process.stdout.readline()
                    process.terminate()
                    assert process.wait(60) == 128 + signal.SIGTERM


async def _read(engine: Any, topic: str, count: int) -> list[Any]:
    found: list[Any] = []
    config = SubscribeConfig(start=Offset.EARLIEST)
    async with engine.subscribe(topic, config) as subscriber:
        while len(found) < count or sum((await subscriber.lag()).values()):
            found += [message.payload for message in await subscriber.poll(timeout=1)]
    return found
