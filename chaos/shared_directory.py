"""Four writers and a worker share a directory, and are killed in turn.

    python -m chaos.shared_directory --kills 100

Every acknowledged message must be stored once and in order, and be handled. The pause is the time
from the kill of the serving process to a receipt for a message that was published after it.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from aegis_cluster import StreamingEngine, Worker
from aegis_cluster.host.system import kill_me_with_parent

ROLES: Final = ("writer",) * 4 + ("worker",)
WAIT_S: Final = 120


async def play(directory: str, name: str) -> None:
    """Run one process. It prints each message that was acknowledged or handled."""

    async def handle(job: Any) -> None:
        print(job.key, job.payload, time.monotonic(), flush=True)

    async with StreamingEngine.connect(directory, request_timeout=WAIT_S) as engine:
        await engine.create_topic("jobs", partitions=2, exist_ok=True)
        if name.startswith("worker"):
            await Worker("jobs", "all", handle, ack_timeout="3s", max_deliveries=100).run(engine)
        for number in itertools.count():
            began = time.monotonic()
            await engine.publish("jobs", number, key=name)
            print(name, number, began, flush=True)
            await asyncio.sleep(0.02)


class Run:
    """The processes, and what they have printed."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.messages: dict[str, set[tuple[str, int]]] = {role: set() for role in ROLES}
        self.pauses: list[float] = []
        self._processes: dict[int, tuple[asyncio.subprocess.Process, asyncio.Task[None]]] = {}
        self._began = [0.0] * len(ROLES)
        self._news = asyncio.Condition()
        self._names = itertools.count()

    async def run(self, kills: int) -> None:
        try:
            for slot in range(len(ROLES)):
                await self._start(slot)
            await self._until(lambda: all(self._began))
            for kill in range(kills):
                await self._replace(kill % len(ROLES))
            for slot in range(len(ROLES) - 1):
                await self._kill(slot)
            await self._until(lambda: self.messages["writer"] <= self.messages["worker"])
        finally:
            for process, _ in self._processes.values():
                if process.returncode is None:
                    process.kill()
                await process.wait()

    async def _replace(self, slot: int) -> None:
        server = (self.directory / "shared" / "server").read_text()
        was_server = f"process {self._processes[slot][0].pid} " in server
        began = time.monotonic()
        await self._kill(slot)
        ended = time.monotonic()
        await self._until(lambda: max(self._began[:-1]) > ended)
        if was_server:
            self.pauses.append(time.monotonic() - began)
        await self._start(slot)
        await self._until(lambda: min(self._began) > ended)

    async def _start(self, slot: int) -> None:
        name = f"{ROLES[slot]}-{next(self._names)}"
        command = sys.executable, "-m", "chaos.shared_directory", "--play", self.directory, name
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)

        async def listen() -> None:
            while process.stdout and (line := await process.stdout.readline()).endswith(b"\n"):
                key, number, began = line.decode().split()
                self.messages[ROLES[slot]].add((key, int(number)))
                self._began[slot] = float(began)
                async with self._news:
                    self._news.notify_all()

        self._processes[slot] = process, asyncio.create_task(listen())

    async def _kill(self, slot: int) -> None:
        process, listening = self._processes[slot]
        process.kill()  # raises if it has ended by itself
        await process.wait()
        await listening

    async def _until(self, condition: Any) -> None:
        async with asyncio.timeout(WAIT_S), self._news:
            await self._news.wait_for(condition)


def problems(acknowledged: set[tuple[str, int]], stored: list[tuple[str, int]]) -> list[str]:
    by_writer = defaultdict(list)
    for writer, number in stored:
        by_writer[writer].append(number)
    found = [f"{message} is lost" for message in acknowledged - set(stored)]
    return found + [
        f"{writer} has a gap, a repeat or another order"
        for writer, numbers in by_writer.items()
        if numbers != list(range(len(numbers)))
    ]


async def trial(directory: Path, kills: int) -> tuple[Run, list[str]]:
    run = Run(directory)
    await run.run(kills)
    async with StreamingEngine.open(directory) as engine:
        stored = await engine.history_after("jobs", datetime.fromtimestamp(0, UTC))
    return run, problems(
        run.messages["writer"], [(str(message.key), message.payload) for message in stored]
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--play", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.play:
        kill_me_with_parent()
        asyncio.run(play(*options.play))
    with tempfile.TemporaryDirectory() as folder:
        run, found = asyncio.run(trial(Path(folder), options.kills))
    print(f"{len(run.messages['writer'])} messages, {len(found)} problems", *found, sep="\n")
    if pauses := run.pauses:
        median = statistics.median(pauses)
        print(f"{len(pauses)} takeovers: median {median:.2f} s, longest {max(pauses):.2f} s")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main())
