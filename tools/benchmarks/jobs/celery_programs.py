"""Celery's workers and its client, on either broker."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tools.benchmarks import install
from tools.benchmarks.jobs.workers import PROCESSES, new_marks

VERSION: Final = "5.7.0"
JOBS: Final = 10_000
"""Its workers are busy with these for some seconds."""
SENT: Final = 1_000
POOLS: Final = ("solo", "prefork")


def libraries() -> Path:
    wanted = (f"celery[redis,msgpack]=={VERSION}", "hiredis")
    pip = (sys.executable, "-m", "pip", "install", *wanted, "--target")
    return install.installed(f"celery-{VERSION}", sys.executable, lambda to: install.run(*pip, to))


def variables(broker: str, *, has_results: bool = False) -> dict[str, str]:
    paths = f"{libraries()}{os.pathsep}{os.environ['PYTHONPATH']}"
    return {"JOB_BROKER": broker, "JOB_BACKEND": broker if has_results else "", "PYTHONPATH": paths}


def workers(pool: str, processes: int = PROCESSES) -> list[list[str]]:
    """`solo` is one worker for each process. `prefork` has one process more: the parent."""
    command = ["-m", "celery", "--quiet", "--app=tools.benchmarks.jobs.celery_app", "worker"]
    command += [f"--pool={pool}", "--without-gossip", "--without-mingle", "--without-heartbeat"]
    if pool == "solo":
        return [[*command, "--concurrency=1", f"-nw{number}"] for number in range(processes)]
    return [[*command, f"--concurrency={processes}"]]


async def client(verb: str, amount: float, given: dict[str, str]) -> float:
    """Run `celery_app` as a program, and return its figure."""
    with TemporaryDirectory() as place:
        marks = str(new_marks(Path(place), 1))
        command = sys.executable, "-m", "tools.benchmarks.jobs.celery_app", verb, str(amount)
        return float(await asyncio.to_thread(install.run, *command, JOB_MARKS=marks, **given))
