"""The benchmark's cluster: three nodes on this machine, with one client and clocks for both."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import psutil

from aegis_cluster.client.admin.status import shard_status
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import ConfigError
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.host.process_tree import guarded_descendants
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.control import LocalCluster, Probe
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, bootstrap_of, ensure_nodes
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.node.local_cluster.node_files import LocalNode

NODES: Final = 3
TOPIC_SECONDS: Final = 60.0


@dataclass(slots=True)
class Stage:
    """A running cluster and its client (`engine`)."""

    engine: StreamingEngine
    cluster: LocalCluster
    nodes: list[LocalNode]
    durability: str
    partitions: int
    directory: Path
    probe: Probe
    _names: Iterator[int] = field(default_factory=itertools.count)

    @contextlib.asynccontextmanager
    async def topic(self, partitions: int | None = None) -> AsyncIterator[str]:
        """A new topic with three replicas, which is deleted afterwards."""
        name = f"bench-{next(self._names)}"
        await self.make_topic(name, partitions)
        try:
            yield name
        finally:
            await self.engine.delete_topic(name, timeout=TOPIC_SECONDS)

    async def make_topic(self, name: str, partitions: int | None = None) -> None:
        """Create a topic, and return when all its leaders serve."""
        config = TopicConfig(
            partitions=self.partitions if partitions is None else partitions,
            replication_factor=len(self.nodes),
        )
        await self.engine.create_topic(name, config, timeout=TOPIC_SECONDS)
        await self.engine.offsets(name, timeout=TOPIC_SECONDS)  # every leader has answered

    async def restart(self) -> float:
        """Stop all nodes and start them; return the time at which they started."""
        await asyncio.to_thread(self.cluster.down)
        start = time.perf_counter()
        await asyncio.to_thread(self.cluster.up, ClusterOptions())
        return start

    def nodes_cpu_s(self) -> float:
        """User and system time of all processes of all nodes since they started."""
        return sum(map(node_cpu_s, self.nodes))

    async def syncs(self) -> int:
        """The number of group commits that the nodes have synced since they started."""
        statuses = [await shard_status(node.config.endpoint, TOPIC_SECONDS) for node in self.nodes]
        return sum(int(status["identity"].get("syncs", 0)) for status in statuses)


@dataclass(slots=True)
class Clock:
    """Measures a block, or the sum of several: the time, and the CPU time of client and
    nodes."""

    stage: Stage
    seconds: float = 0.0
    client_cpu_s: float = 0.0
    nodes_cpu_s: float = 0.0

    def __enter__(self) -> Clock:
        self.nodes_cpu_s -= self.stage.nodes_cpu_s()
        self.client_cpu_s -= time.process_time()
        self.seconds -= time.perf_counter()
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds += time.perf_counter()
        self.client_cpu_s += time.process_time()
        self.nodes_cpu_s += self.stage.nodes_cpu_s()


@contextlib.asynccontextmanager
async def running_stage(
    directory: Path,
    durability: str,
    partitions: int,
    *,
    probe: Probe,
    nodes: int = NODES,
    shards: int = 1,
    kafka: bool = False,
    http: bool = False,
    secure: bool = False,
    tls: tuple[Path, Path] | None = None,
    kafka_login: bool = True,
) -> AsyncIterator[Stage]:
    """Start nodes with their data in `directory`, and stop them at the end.

    probe: asks one node for the status of the cluster.
    kafka, http: whether the nodes serve these clients, too.
    secure: whether they have keys; the settings must then name those of the client.
    tls: the certificate and the key of their gateways.
    kafka_login: whether nodes with keys ask Kafka's clients for one.
    """
    cluster = LocalCluster(directory, probe=probe, notify=lambda _: None)
    base_port = free_base_port(nodes)
    wanted = ClusterOptions(
        nodes, shards, base_port, secure, kafka, base_port + 150 if kafka else None
    )
    if http:
        wanted = wanted._replace(http=True, http_port=base_port + 160, http_ui=True)
    for node in ensure_nodes(directory, wanted):
        text = node.file.read_text(encoding="utf-8")
        changed = text.replace('durability = "fsync"', f'durability = "{durability}"')
        if not kafka_login:
            changed = changed.replace("kafka_users = true", 'without_login = ["kafka"]')
        if tls is not None:
            certificate, key = (json.dumps(str(path)) for path in tls)
            changed += f"\n[node.tls]\ncertificate = {certificate}\nkey = {key}\n"
        node.file.write_text(changed, encoding="utf-8")
    with guarded_descendants():
        try:
            started = await in_thread_to_end(partial(cluster.up, wanted))
            async with StreamingEngine.connect(bootstrap_of(started)) as engine:
                yield Stage(engine, cluster, started, durability, partitions, directory, probe)
        finally:
            with contextlib.suppress(ConfigError):
                await asyncio.to_thread(cluster.down)


def key_for(partition: int, partitions: int) -> bytes:
    """A key whose messages go to this partition of so many."""
    keys = (b"%d" % number for number in itertools.count())
    return next(key for key in keys if partition_for(key, partitions) == partition)


def family(node: LocalNode) -> list[psutil.Process]:
    """The processes of a node: its supervisor and its shards. The list is empty if it
    does not run.
    """
    running_supervisor = running_process(node.config.data)
    if running_supervisor is None:
        return []
    supervisor = psutil.Process(running_supervisor.pid)
    return [supervisor, *supervisor.children(recursive=True)]


def node_cpu_s(node: LocalNode) -> float:
    """User and system time of all processes of one node since they started."""
    total = 0.0
    for process in family(node):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system
    return total


def largest_shard_mb(stage: Stage) -> float:
    """Resident memory of the largest process of all nodes."""
    processes = [process for node in stage.nodes for process in family(node)]
    return float(max(process.memory_info().rss for process in processes) / 1e6)
