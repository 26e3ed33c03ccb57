"""Nodes within a limit of memory, under writers at full speed and a slow reader.

`python -m chaos.memory_limit DIRECTORY --memory 256MB --write 2GB`, as root. It prints the most
memory that a node's processes have held, which the manual's table of sizes shows.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import secrets
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from aegis_cluster import StreamingEngine
from aegis_cluster.basics.quantities import parse_size
from aegis_cluster.limits import MIB
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from chaos import control_groups

TOPIC: Final = "large"
WAIT_MAX_S: Final = 600
MESSAGE_BYTES: Final = 10_000
_AEGIS: Final = (sys.executable, "-m", "aegis_cluster.cli")
_KAFKA, _METRICS = 98, 99
"""Ports, from a node's first one."""


class Case(NamedTuple):
    """gateways: also Kafka and metrics; half of the writes then come from librdkafka."""

    memory_bytes: int = 256 * MIB
    write_bytes: int = 2_048 * MIB
    nodes: int = 3
    shards: int = 1
    gateways: bool = True
    writers: int = 2


def measure(case: Case, directory: Path) -> dict[str, Any]:
    """Return the figures of a run. Those of memory are in MB, without the page cache."""
    with ExitStack() as stack:
        parent = control_groups.own_groups()["memory"]
        groups = [
            stack.enter_context(control_groups.child_group(parent, f"node-{number}"))
            for number in range(case.nodes)
        ]
        first = free_base_port(nodes=case.nodes)
        ports = [first + 100 * number for number in range(case.nodes)]
        shared = {
            "AEGIS_PEERS": ",".join(f"127.0.0.1:{port}" for port in ports),
            "AEGIS_SECRET": secrets.token_hex(),
        }
        os.environ.update(shared)
        for group, port in zip(groups, ports, strict=True):
            (group / "memory.limit_in_bytes").write_text(str(case.memory_bytes))
            (group / "memory.swappiness").write_text("0")
            command = [*control_groups.within([group]), *_AEGIS, "node", "run"]
            variables = os.environ | _settings(case, directory, port)
            node = stack.enter_context(subprocess.Popen(command, env=variables))
            stack.callback(node.terminate)
        for words in (["init", "--timeout", "10m"], ["status", "--ready", "--wait", "10m"]):
            subprocess.run([*_AEGIS, "cluster", *words], check=True, stdout=subprocess.DEVNULL)
        figures = asyncio.run(_load(case, ports, groups))
        status = json.loads(subprocess.check_output([*_AEGIS, "cluster", "status", "--json"]))
        figures["deaths"] = [death for node in status["nodes"] for death in node["deaths"]]
        figures["kills"] = sum(
            _number(group / "memory.oom_control", "oom_kill") for group in groups
        )
        return figures


def _settings(case: Case, directory: Path, port: int) -> dict[str, str]:
    settings = {
        "name": f"node-{port}",
        "host": "127.0.0.1",
        "base_port": port,
        "data": directory / str(port),
        "shards": case.shards,
        "log_to_stderr": False,
    }
    if case.gateways:
        settings["kafka"] = f"127.0.0.1:{port + _KAFKA}"
        settings["http_metrics"] = f"127.0.0.1:{port + _METRICS}"
        settings["without_login"] = "kafka,http_metrics"
    return {f"AEGIS_{key.upper()}": str(value) for key, value in settings.items()}


def _number(file: Path, name: str) -> int:
    words = file.read_text().split()
    return int(words[words.index(name) + 1])


def _held_mb(groups: list[Path]) -> int:
    return max(_number(group / "memory.stat", "total_rss") for group in groups) // MIB


async def _load(case: Case, ports: list[int], groups: list[Path]) -> dict[str, Any]:
    bootstrap = [f"tcp://127.0.0.1:{port + 1}" for port in ports]
    each = -(-case.write_bytes // MESSAGE_BYTES // case.writers) + 1
    async with StreamingEngine.connect(bootstrap, request_timeout=WAIT_MAX_S) as engine:
        await engine.create_topic(TOPIC, partitions=6)
        idle_mb = peak_mb = _held_mb(groups)
        begun, kafka = time.monotonic(), f"127.0.0.1:{ports[0] + _KAFKA}"
        writing = asyncio.gather(
            *(
                asyncio.to_thread(_write_by_kafka, kafka, each)
                if case.gateways and number % 2
                else _write(bootstrap, each)
                for number in range(case.writers)
            )
        )
        slow = [asyncio.to_thread(_read_by_kafka, kafka, writing)] if case.gateways else []
        work = asyncio.gather(_read(engine, writing, each * case.writers), writing, *slow)
        while not work.done():
            await asyncio.wait([work], timeout=0.05)
            peak_mb = max(peak_mb, _held_mb(groups))
        await work
    return {"idle_mb": idle_mb, "peak_mb": peak_mb, "seconds": round(time.monotonic() - begun)}


async def _write(bootstrap: list[str], count: int) -> None:
    payload = os.urandom(MESSAGE_BYTES)
    async with StreamingEngine.connect(bootstrap, request_timeout=WAIT_MAX_S) as engine:
        for first in range(0, count, 5_000):
            await engine.publish_many(TOPIC, [payload] * min(5_000, count - first))


async def _read(engine: StreamingEngine, writing: asyncio.Future[Any], count: int) -> None:
    """Fall far behind while the writers work, and then read all that they have written."""
    async with engine.subscribe(TOPIC, start="earliest") as reader:
        async for _ in reader:
            if not (count := count - 1):
                return
            if not writing.done():
                await asyncio.sleep(0.01)


def _write_by_kafka(bootstrap: str, count: int) -> None:
    from confluent_kafka import Producer

    failed: list[object] = []
    settings = {"enable.idempotence": True, "queue.buffering.max.kbytes": 65_536}
    producer = Producer({"bootstrap.servers": bootstrap, **settings})
    payload = os.urandom(MESSAGE_BYTES)

    def on_delivery(error: object, _message: object) -> None:
        if error is not None:
            failed.append(error)

    while count:
        try:
            producer.produce(TOPIC, payload, on_delivery=on_delivery)
            count -= 1
        except BufferError:
            producer.poll(0.05)
    if producer.flush(WAIT_MAX_S) or failed:
        raise RuntimeError(f"librdkafka has not written everything: {failed[:3]}")


def _read_by_kafka(bootstrap: str, writing: asyncio.Future[Any]) -> None:
    from confluent_kafka import Consumer

    settings = {"group.id": "slow", "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": bootstrap, **settings})
    consumer.subscribe([TOPIC])
    while not writing.done():
        consumer.poll(0.1)
        time.sleep(0.01)
    consumer.close()


def main() -> int:
    usual = Case()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--memory", type=parse_size, default=usual.memory_bytes)
    parser.add_argument("--write", type=parse_size, default=usual.write_bytes)
    for name in ("nodes", "shards", "writers"):
        parser.add_argument(f"--{name}", type=int, default=getattr(usual, name))
    parser.add_argument("--no-gateways", action="store_true")
    given = parser.parse_args()
    sizes = given.memory, given.write, given.nodes, given.shards
    figures = measure(Case(*sizes, not given.no_gateways, given.writers), given.directory)
    print(json.dumps(figures))
    return bool(figures["kills"] or figures["deaths"])


if __name__ == "__main__":
    sys.exit(main())
