"""Lets the interfaces and the floor take turns, each in a process of its own."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from aegis_cluster import StreamingEngine
from aegis_cluster.errors import Unavailable
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from chaos.rolling.programs import ROOT
from tools.benchmarks.ours import nodes_in

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

FLOOR, EMBEDDED, COMMAND_LINE = "Floor", "Embedded", "Command line"
INTERFACES: Final = {
    FLOOR: "floor:Floor",
    "asyncio": "python:Asyncio",
    "Blocking": "python:Blocking",
    EMBEDDED: "python:Embedded",
    "Shared directory": "python:Blocking",
    COMMAND_LINE: "command_line:CommandLine",
    "HTTP": "gateways:Http",
    "Kafka's port": "gateways:Kafka",
    "Celery": "frameworks:Celery",
    "Django": "frameworks:Django",
}
DIRECTORIES: Final = (FLOOR, EMBEDDED, "Shared directory")
CASE_S: Final = 0.15
"""The time for each case, for each second of a turn."""


async def measure(
    place: Path, seconds: float, rounds: int, notify: Callable[[str], None]
) -> dict[str, list[dict[str, float]]]:
    """Return the times of each round in µs, by interface and case."""
    (cluster := place / "cluster").mkdir()
    turns = defaultdict(list)
    async with (
        nodes_in(cluster, kafka=True, http=True) as stage,
        StreamingEngine.open(place / "Shared directory", shared=True),  # it serves the other
    ):
        config = stage.nodes[0].config
        variables = {"MATRIX_HTTP": str(config.http), "MATRIX_KAFKA": str(config.kafka_reached_at)}
        for number in range(rounds):
            for title, name in INTERFACES.items():
                address = place / title if title in DIRECTORIES else bootstrap_of(stage.nodes)
                command = [sys.executable, "-m", __package__, name, address, seconds * CASE_S]
                printed = await asyncio.to_thread(_run, command, place, variables)
                turns[title].append(json.loads(printed))
                notify(f"matrix, round {number + 1}: {title}")
            turns[FLOOR][-1] |= {"start": _start_us(place), "round trip": _round_trip_us()}
    return dict(turns)


def _run(command: Sequence[object], place: Path, variables: dict[str, str]) -> str:
    environment = os.environ | variables | {"PYTHONPATH": str(ROOT)}
    words = [*map(str, command)]
    done = subprocess.run(
        words, cwd=place, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise Unavailable(f"{' '.join(words)} has failed:\n{done.stderr[-2_000:]}")
    return done.stdout


def _start_us(place: Path) -> float:
    """Return the time that a script needs before it can use SQLite."""
    begun = time.perf_counter()
    _run([sys.executable, "-c", "import argparse, json, sqlite3"], place, {})
    return (time.perf_counter() - begun) * 1e6


def _round_trip_us() -> float:
    """Return the time in which another Python process answers through a socket."""
    echo = "import os\nwhile data := os.read(0, 1): os.write(0, data)"
    ours, theirs = socket.socketpair()
    times = []
    with theirs, subprocess.Popen([sys.executable, "-c", echo], stdin=theirs.fileno()), ours:
        for _ in range(1_000):
            begun = time.perf_counter()
            ours.send(b"?")
            ours.recv(1)
            times.append(time.perf_counter() - begun)
    return statistics.median(times) * 1e6
