"""Several brokers for one test, which can kill, pause and start them.

The idea: they are the nodes of `aegis kafka up --nodes 3`. Another process looks after them
(`cluster_process`), so that nothing which a test patches changes how they start and end.
"""

from __future__ import annotations

import json
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any

from aegis_cluster import errors
from aegis_cluster.client.portal import async_object_of
from aegis_cluster.config import StreamingConfig
from aegis_cluster.host import children
from aegis_cluster.ids import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from aegis_cluster.sync import StreamingEngine
from aegis_cluster.testing.kafka_broker import KafkaBroker
from aegis_cluster.testing.kafka_options import KafkaOptions

if TYPE_CHECKING:
    from pathlib import Path


class _ClusterProcess:
    """The keeper: the process that looks after the nodes. It kills them when its input ends."""

    def __init__(self, directory: str) -> None:
        self._lock = threading.Lock()
        module = "aegis_cluster.testing.cluster_process"
        command = children.python_command(module, directory, outlives_parent=True)
        # In a session of its own, so that Ctrl-C does not end it before the nodes.
        self._process = children.start(command, text=True, start_new_session=True)

    def ask(self, command: str, *arguments: object) -> Any:
        """Call a method of `cluster_process.Nodes`, and raise what that raises."""
        commands = self._process.stdin
        answers = self._process.stdout
        assert commands is not None
        assert answers is not None
        with self._lock:
            if commands.closed:
                raise errors.Misuse("The brokers have ended with their test.")
            with suppress(BrokenPipeError):
                commands.write(json.dumps([command, *arguments]) + "\n")
                commands.flush()
            line = answers.readline()
        if not line:
            raise errors.Unavailable("The brokers' keeper has ended; standard error says why.")
        kind, answer = json.loads(line)
        if kind:
            raise getattr(errors, kind)(answer)
        return answer

    def close(self) -> None:
        self._process.communicate("\n")  # a forked process may keep the pipe open


@dataclass(frozen=True, slots=True)
class ClusterBroker:
    """One broker of a cluster.

    node_id: as Kafka clients know it, from 1 on.
    """

    node_id: int
    address: str
    _keeper: _ClusterProcess = field(repr=False)

    def kill(self) -> None:
        """End its processes as `kill -9` does. Its files stay."""
        self._keeper.ask("kill", self.node_id)

    def stop(self) -> None:
        """End it in order, after it has handed over what it leads."""
        self._keeper.ask("stop", self.node_id)

    def start(self) -> None:
        """Start it again. If a majority then runs, this returns when it has caught up."""
        self._keeper.ask("start", self.node_id)

    def pause(self) -> None:
        """Let its processes stand still. Its connections stay open, and get no answers."""
        self._keeper.ask("pause", self.node_id)

    def resume(self) -> None:
        """Resume the broker. If a majority then runs, this returns when it has caught up."""
        self._keeper.ask("resume", self.node_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaCluster(KafkaBroker):
    """Running brokers. A new topic has three replicas."""

    brokers: tuple[ClusterBroker, ...]
    _keeper: _ClusterProcess = field(repr=False)

    def leader(self, topic: str, partition: int = 0) -> ClusterBroker:
        """The broker that leads a partition; during an election, the next one."""
        return self._broker("leader", topic, partition)

    def group_coordinator(self, group: str) -> ClusterBroker:
        """The broker that coordinates a consumer group."""
        return self._broker("coordinator", GROUPS_TOPIC, group)

    def transaction_coordinator(self, transactional_id: str) -> ClusterBroker:
        """The broker that coordinates a producer's transactions."""
        return self._broker("coordinator", TRANSACTIONS_TOPIC, transactional_id)

    def _broker(self, command: str, *arguments: object) -> ClusterBroker:
        node_id: int = self._keeper.ask(command, *arguments)
        return self.brokers[node_id - 1]


@contextmanager
def kafka_cluster(*, directory: Path | None = None, **keywords: Any) -> Iterator[KafkaCluster]:
    """Run three empty brokers on 127.0.0.1, and remove their data afterwards. The arguments are
    those of `kafka_broker`."""
    options = KafkaOptions.of(keywords)
    with tempfile.TemporaryDirectory(prefix="aegis-kafka-", dir=directory) as data:
        keeper = _ClusterProcess(data)
        try:
            settings = asdict(options.settings)
            started = keeper.ask("up", options.brokers, options.port, options.http, settings)
            brokers = tuple(
                ClusterBroker(node_id, address, keeper)
                for node_id, address in enumerate(started["kafka"], start=1)
            )
            with StreamingEngine.connect(started["nodes"], config=StreamingConfig()) as engine:
                options.create_in(engine)
                servers = ",".join(started["kafka"])
                urls = ",".join(started["http"])
                yield KafkaCluster(
                    servers,
                    engine,
                    urls,
                    ",".join(async_object_of(engine)._bootstrap),  # noqa: SLF001
                    brokers=brokers,
                    _keeper=keeper,
                )
        finally:
            keeper.close()
