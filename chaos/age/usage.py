"""Counts what nodes, gateways and clients hold at one moment: the figures of five checkers."""

from __future__ import annotations

import asyncio
import gc
import re
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.ids import is_internal_topic
from aegis_cluster.storage.files.manifest import PARTITIONS_DIR, entry_from_directory
from aegis_cluster.storage.log.partition_log import PartitionLog
from aegis_cluster.storage.log.segment import INDEX_SUFFIX, LOG_SUFFIX, Segment
from chaos.age.memory import held, shared_roots

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.program import Program


_KINDS: Final = {LOG_SUFFIX: "segments", INDEX_SUFFIX: "indexes"}
_LOGS: Final = (PartitionLog, Segment)


class Figure(NamedTuple):
    """The name of something that is counted."""

    checker: str
    owner: str
    what: str


class Usage(Counter[Figure]):
    """The figures of one moment. Names that differ only in their numbers count together, so what
    comes and goes under ever new names has one figure."""

    def _add(self, checker: str, owner: str, counts: Mapping[str, int]) -> None:
        for what, count in counts.items():
            self[Figure(checker, owner, re.sub(r"\d+", "#", what))] += count

    def count_disk(self, node: SimulatedNode) -> None:
        """Count a node's files and their bytes. A directory counts as a file."""
        owner, disk = f"node {node.number}", node.disk
        for path, content in disk.files().items():
            self._add("disk", owner, {f"bytes of {_part(path)}": len(content)})
            self._add("files", owner, {_part(path): 1})
        self._add("files", owner, Counter(f"folder {path}" for path in disk.directories()))

    def count_shards(self, node: SimulatedNode) -> None:
        """Count the open files, the links and the memory of a node's shards."""
        owner = f"node {node.number}"
        gc.collect()  # it closes files
        for files in node.disk.open_files.values():
            self._add("descriptors", owner, Counter(map(_part, files.values())))
        for shard in node.running():
            self._add("descriptors", owner, {"links": len(shard.links.open())})
            self._add("memory", owner, held([("Shard", shard)], _log_of))

    def count_program(self, owner: str, program: Program, *roots: object) -> None:
        """Count the connections, databases, tasks, threads and memory of a gateway or a client.
        roots: what it holds apart from its tasks and timers."""
        loops: list[Any] = [loop for loop in program.loops if not loop.is_closed()]
        tasks = [task for loop in loops for task in sorted(asyncio.all_tasks(loop), key=hash)]
        timers = [timer for loop in loops for *_, timer in loop._timers if not timer.cancelled()]
        self._add("tasks", owner, Counter(map(work_of, tasks)))
        self._add("tasks", owner, {"threads": len(loops), "timers": len(timers)})
        self._add("descriptors", owner, {"sockets": len(program.at_end)})
        self._add("descriptors", owner, {"files": len(program.files)})
        self._add("memory", owner, held(("tasks", root) for root in (*roots, *tasks, *timers)))
        for file in program.files:
            if isinstance(file, sqlite3.Connection):
                self._add("disk", owner, _rows(file))

    def count_directory(self, directory: Path) -> None:
        """Count the real files of clients, by the first folder or file in their directory, and the
        rows of the projection's database, which the simulator does not track."""
        paths = (path.relative_to(directory) for path in directory.rglob("*"))
        self._add("files", "clients", Counter(path.parts[0] for path in paths))
        for path in directory.glob("*.sqlite"):
            with closing(sqlite3.connect(path)) as database:
                self._add("disk", "projector", _rows(database))

    def count_modules(self) -> None:
        """Count the memory that belongs to no object."""
        self._add("memory", "modules", held(shared_roots()))

    async def count_records(self, engine: StreamingEngine) -> None:
        """Count the records that readers get from compacted topics."""
        for topic in await engine.list_topics():
            if (await engine.describe_topic(topic)).settings.compacts:
                records = len(await engine.history(topic, 100_000))
                self._add("disk", "cluster", {f"records of {topic}": records})


def _part(path: str) -> str:
    """The kind and the topic of a file, or else its directory."""
    directory = path.partition(f"/{PARTITIONS_DIR}/")[2].partition("/")[0]
    entry = entry_from_directory(directory)
    if entry is None:
        return path.rpartition("/")[0]
    return f"{_KINDS.get(PurePath(path).suffix, 'snapshots')} of {entry.topic}"


def _log_of(holder: object) -> str:
    log = holder.log if isinstance(holder, Partition) else holder
    entry = entry_from_directory(PurePath(log.directory).name) if isinstance(log, _LOGS) else None
    # The state of the cluster's own logs is reached in another way on their leaders.
    return "" if entry is None or is_internal_topic(entry.topic) else f"log of {entry.topic}, "


def _rows(database: sqlite3.Connection) -> dict[str, int]:
    """The rows of each table. The size of the file would depend on when SQLite cleans up."""
    try:
        tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    except sqlite3.ProgrammingError:  # it is closed
        return {}
    return {
        f"rows of {name}": database.execute(f'SELECT count(*) FROM "{name}"').fetchone()[0]
        for (name,) in tables
    }


def work_of(task: asyncio.Task[Any]) -> str:
    """The name of the function that a task runs."""
    work = task.get_coro()
    return getattr(work, "__qualname__", type(work).__name__)
