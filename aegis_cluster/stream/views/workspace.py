"""What a worker gives to the databases of its views."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.basics.options import plain_value, refusal
from aegis_cluster.limits import MIB, STREAM_VIEW_BYTES_MIN

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster.client.session import Session
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.topology import Topology


class Workspace(NamedTuple):
    """The resources of one worker's views.

    folder: for their files.
    memory_bytes: the limit for each; None: DuckDB's own.
    session: for the schemas of topics.
    """

    folder: Path
    memory_bytes: int | None
    session: Session

    def empty(self) -> None:
        """Delete the files that a killed worker has left."""
        shutil.rmtree(self.folder, ignore_errors=True)


def memory_of_each(topology: Topology, settings: ProcessorSettings) -> int | None:
    """Return each view's share of `view_memory`. Raises `ConfigError` if that is too little."""
    total: int | None = plain_value(settings, "view_memory")
    if total is None or not (count := len(topology.views)):
        return None
    if total < count * STREAM_VIEW_BYTES_MIN:
        least = f"at least {STREAM_VIEW_BYTES_MIN // MIB}MiB for each of the {count} views"
        raise refusal("view_memory", settings.view_memory, least)
    return total // count
