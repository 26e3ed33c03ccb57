"""The resources that a worker gives to the databases of its views."""

from __future__ import annotations

import shutil
from itertools import count
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.names import bounded_name
from aegis_cluster.basics.options import invalid_option, plain_value
from aegis_cluster.limits import MIB, STREAM_FILE_NAME_BYTES_MAX, STREAM_VIEW_BYTES_MIN
from aegis_cluster.stream.stores.sqlite_store import SqliteStore

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from aegis_cluster.client.session import Session
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology

_NUMBERS: Final = count()
_LARGE_BYTES: Final = 4_096


class ScratchStore(SqliteStore):
    """A store whose file is deleted when it is closed."""

    def put(self, key: bytes, value: bytes) -> None:
        super().put(key, value)
        if len(value) >= _LARGE_BYTES:  # small values wait in memory until there are many
            self.commit()

    def close(self) -> None:
        super().close()
        self.destroy()


class Workspace(NamedTuple):
    """The resources of one worker's views.

    folder: for their files.
    memory_bytes: the limit for each database; None: DuckDB's own.
    session: for the schemas of topics.
    """

    folder: Path
    memory_bytes: int | None
    session: Session

    def file_of(self, task: TopicPartition, *, is_copy: bool = False) -> Path:
        """Return the path of a task's database.

        is_copy: for a backfill, which runs copies of the views.
        """
        ending = f"-{task.partition}{'.copy' * is_copy}.duckdb"
        return self.folder / bounded_name(task.topic, ending, bytes_max=STREAM_FILE_NAME_BYTES_MAX)

    def scratch(self) -> ScratchStore:
        return ScratchStore(self.folder / f"scratch-{next(_NUMBERS)}.sqlite", "")

    def tidy(self, topology: Topology, tasks: Iterable[TopicPartition]) -> None:
        """Delete the files that a killed worker has left, and those of views that are gone."""
        feeds = {feed for view in topology.views for feed in view.spec.feeds}
        topics = {*feeds, *topics_with_views(topology)}
        kept = {self.file_of(task) for task in tasks if task.topic in topics}
        for path in {*self.folder.glob("*")} - kept:
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)


def topics_with_views(topology: Topology) -> list[str]:
    """Return the topics whose tasks compute views."""
    views = {view.number for view in topology.views}
    return [
        topic
        for topic in topology.task_topics
        if any(node.number in views for node in topology.steps(topic))
    ]


def memory_of_each(topology: Topology, settings: ProcessorSettings) -> int | None:
    """Return each database's share of `view_memory`. Raises `ConfigError` if that is too little."""
    total: int | None = plain_value(settings, "view_memory")
    if total is None or not (databases := len(topics_with_views(topology))):
        return None
    if total < databases * STREAM_VIEW_BYTES_MIN:
        least = f"at least {STREAM_VIEW_BYTES_MIN // MIB}MiB"
        each = f" for each of the {databases} tasks with views" if databases > 1 else ""
        raise invalid_option("view_memory", settings.view_memory, least + each)
    return total // databases
