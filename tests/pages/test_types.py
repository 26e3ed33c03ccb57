"""Type checkers accept the programs that people copy, and find wrong words and fields."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap

import pytest

from tests.pages.blocks import ROOT, UNNAMED, blocks, save
from tests.pages.test_programs import PAGES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TYPED = ROOT / "tests" / "pages" / "typed_program.py"
MISTAKES = """from aegis_cluster.sync import StreamingEngine

with StreamingEngine.open("./log") as engine:
    engine.subscribe("jobs", start="earlist")
    engine.subscribe("jobs", group="workers", ack_mode="manuel")
    engine.producer(acks="all")
    engine.persistent_subscription("jobs", "workers").reset("erliest")

from aegis_cluster import Background, StreamingEngine as Engine, Worker
from aegis_cluster.stream import StreamProcessor

Worker("jobs", "workers", print, concurency=2)
Worker("jobs", "workers", lambda job: job.payload.uper(), type=str)
StreamProcessor(None, "app", on_error="skipp")
Background(Engine.connect(), 7)

from aegis_cluster import TaskQueue

tasks = TaskQueue("reports")
@tasks.task(max_deliveries=3)
async def build(month: int) -> list[str]: return []
@tasks.task
def count(text: str) -> int: return 1
tasks.task(max_delivries=3)
async def main() -> None:
    lines: list[str] = await (await build.using(delay="1h").enqueue(month=5)).result()
    await build.enqueue(month="May")
    await build.enqueue(year=5)
    await build.using(key="ann").enqueue()
    text: str = await (await build.enqueue(5)).result()
    number: int = count.enqueue_blocking("a").result() + await (await count.enqueue("a")).result()
    count.enqueue_blocking(b"a")
    count.enqueue_blocking("a").result().upper()
    build.outbox_task("May")
"""
AROUND_A_FRAGMENT = """import contextlib

import aegis_cluster.event
from aegis_cluster import Background, Postpone, Producer, Schedule, StreamingEngine, Worker
from aegis_cluster.cdc import CDCEngine
from aegis_cluster.event import EventStore, ProjectionRunner, SubjectKeys
from aegis_cluster.stream import DatabaseSink, Stream, StreamProcessor, Sum, TableSink
from aegis_cluster.testing.topology import TopologyTestDriver

async def fragment(
    engine: StreamingEngine, producer: Producer, cdc: CDCEngine, store: EventStore,
    counts: Stream, orders: Stream, driver: TopologyTestDriver, revenue, url, upsert, row, db,
    database, item, order, failed_id, hopeless_id, send, call, is_paid, to_cents, Items, Session,
):
"""
"""Defines the names that the fragments of the reference take for granted."""


def test_pyright_accepts_the_programs_of_the_pages_and_the_examples(tmp_path):
    pytest.importorskip("pyright")
    for page in PAGES:
        folder = tmp_path / f"{page.parent.name}-{page.stem}"
        for block in blocks(page.read_text("utf-8")):
            if block.language == "python":
                folder.mkdir(exist_ok=True)
                if save(block, folder) == UNNAMED:
                    (folder / UNNAMED).rename(folder / f"line_{block.line}.py")
            elif block.language == "py" and page.parent.name == "reference":
                program = AROUND_A_FRAGMENT + textwrap.indent(block.text, "    ")
                (tmp_path / f"{page.stem}_line_{block.line}.py").write_text(program, "utf-8")
    (tmp_path / "examples").mkdir()
    for example in (ROOT / "examples").glob("*.py"):
        (tmp_path / "examples" / example.name).write_bytes(example.read_bytes())
    (tmp_path / "mistakes.py").write_text(MISTAKES)
    (tmp_path / "typed.py").write_bytes(TYPED.read_bytes())
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    # With --outputjson, the wrapper does not look for a newer version.
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    found = [
        (
            diagnostic["file"].removeprefix(f"{tmp_path}/"),
            diagnostic["range"]["start"]["line"] + 1,
            diagnostic["message"],
        )
        for diagnostic in json.loads(done.stdout)["generalDiagnostics"]
        if diagnostic["severity"] == "error"
    ]
    wrong = [f"{file}:{line}: {what}" for file, line, what in found if file != "mistakes.py"]
    assert not wrong, "\n".join(wrong)
    assert {line for _, line, _ in found} == {
        4,
        5,
        6,
        7,
        12,
        13,
        14,
        15,
        24,
        27,
        28,
        29,
        30,
        32,
        33,
        34,
    }


@pytest.mark.release
def test_mypy_knows_the_payloads_of_readers_with_a_type(tmp_path):
    program = tmp_path / "program.py"
    program.write_bytes(TYPED.read_bytes())
    options = ["--strict", "--follow-imports=silent", "--cache-dir", os.devnull, program]
    command = [sys.executable, "-m", "mypy", "--config-file=", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
