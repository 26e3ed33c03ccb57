"""The process that looks after the nodes of a test's cluster. It reads one command in each line.

The rule it protects: no node outlives the test's process. However that ends, the input of this one
ends with it.

`ClusterOptions` holds the requested settings of the nodes, and `running_process` identifies a
node's running process, if it has one.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.errors import AegisError, Misuse, TopicNotFound, Unavailable
from aegis_cluster.limits import INTERNAL_PARTITIONS
from aegis_cluster.node.directory.run_file import running_process
from aegis_cluster.node.local_cluster.control import UP_SECONDS, LocalCluster
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import (
    ClusterOptions,
    bootstrap_of,
    load_nodes,
    write_nodes,
)
from aegis_cluster.node.local_cluster.toml_text import with_settings
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.node.local_cluster.node_files import LocalNode

_KAFKA_PORT = 10
_HTTP_PORT = 30
"""The ports of the first node, counted from the base port."""
_STATUS_TIMEOUT_S: Final = 2.0
_AGAIN_S: Final = 0.05


def _status(bootstrap: str, timeout_s: float) -> dict[str, Any]:
    return asyncio.run(cluster_status(bootstrap, timeout_s))


class Nodes:
    """The commands."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cluster = LocalCluster(directory, probe=_status, notify=lambda _: None)
        self._nodes: list[LocalNode] = []
        self._paused: set[int] = set()

    def up(self, count: int, port: int | None, http: bool, kafka: Mapping[str, Any]) -> Any:
        """Start all nodes, and return their addresses.

        kafka: the fields of `KafkaSettings`.
        """
        base = free_base_port(count)
        wanted = ClusterOptions(
            count, base_port=base, kafka=True, kafka_port=port or base + _KAFKA_PORT
        )
        write_nodes(self._directory, wanted._replace(http=http, http_port=base + _HTTP_PORT))
        settings = {
            "node.kafka_create_topics": kafka["create_topics"],
            "node.kafka_partitions": kafka["partitions"],
            "node.kafka_first_join": f"{kafka['first_join_ms']}ms",
        }
        self._nodes = load_nodes(self._directory)
        for file, _ in self._nodes:
            file.write_text(with_settings(file.read_text("utf-8"), settings), "utf-8")
        configs = [node.config for node in self._cluster.up(ClusterOptions())]
        return {
            "nodes": bootstrap_of(self._nodes),
            "kafka": [str(config.kafka) for config in configs],
            "http": [f"http://{config.http}" for config in configs if config.http],
        }

    def kill(self, node_id: int) -> None:
        self._cluster.kill(self._name(node_id))
        self._paused.discard(node_id)

    def stop(self, node_id: int) -> None:
        self._suspend(node_id, is_paused=False)
        self._cluster.stop(self._name(node_id))

    def start(self, node_id: int) -> None:
        self._cluster.start(self._name(node_id))
        self._wait_until_ready()

    def pause(self, node_id: int) -> None:
        self._suspend(node_id, is_paused=True)

    def resume(self, node_id: int) -> None:
        self._suspend(node_id, is_paused=False)
        self._wait_until_ready()

    def leader(self, topic: str, partition: int) -> int:
        deadline = time.monotonic() + UP_SECONDS
        while (working := self._majority()) and time.monotonic() < deadline:
            with suppress(Unavailable):
                status = _status(bootstrap_of(working), _STATUS_TIMEOUT_S)
                leader = _leader_in(status, topic, partition)
                for node in working:
                    if node.name == leader:
                        return node.config.node_id
            time.sleep(_AGAIN_S)
        raise Unavailable(f"{topic}/{partition} has no leader. Start or resume its other brokers.")

    def coordinator(self, topic: str, key: str) -> int:
        try:
            return self.leader(topic, partition_for(key.encode(), INTERNAL_PARTITIONS))
        except TopicNotFound:
            raise Misuse(f"{key!r} has no coordinator yet. Let its client begin first.") from None

    def end(self) -> None:
        for node in self._nodes:
            with suppress(AegisError):
                self._cluster.kill(node.name)

    def _name(self, node_id: int) -> str:
        return self._nodes[node_id - 1].name

    def _suspend(self, node_id: int, *, is_paused: bool) -> None:
        if running_process(self._nodes[node_id - 1].config.data) is None:
            raise Misuse(f"Broker {node_id} does not run; `start()` starts it.")
        if is_paused:
            self._cluster.pause(self._name(node_id))
            self._paused.add(node_id)
        else:
            self._cluster.resume(self._name(node_id))
            self._paused.discard(node_id)

    def _majority(self) -> list[LocalNode]:
        """The nodes that run and are not paused, unless they are too few to serve. Only the first
        three have the cluster's own logs."""
        working = [
            node
            for node in self._nodes
            if node.config.node_id not in self._paused and running_process(node.config.data)
        ]
        voters = self._nodes[:3]
        return working if 2 * sum(node in working for node in voters) > len(voters) else []

    def _wait_until_ready(self) -> None:
        if working := self._majority():
            self._cluster.wait_until_ready(working)


def _leader_in(status: Mapping[str, Any], topic: str, partition: int) -> str | None:
    for described in status["topics"]:
        if described["name"] == topic:
            for row in described["partitions"]:
                if row["partition"] == partition:
                    return row["leader"]  # type: ignore[no-any-return]
    raise TopicNotFound(f"There is no partition {partition!r} of a topic {topic!r}.")


def main(directory: Path) -> None:
    """Answer each command with its result, or with the kind and the text of its error."""
    nodes = Nodes(directory)
    try:
        while line := sys.stdin.readline().strip():
            command, *arguments = json.loads(line)
            try:
                answer = "", getattr(nodes, command)(*arguments)
            except AegisError as error:
                lines = [str(error), *getattr(error, "__notes__", ())]
                answer = type(error).__name__, "\n".join(lines)
            sys.stdout.write(json.dumps(answer) + "\n")
            sys.stdout.flush()
    finally:
        nodes.end()
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
