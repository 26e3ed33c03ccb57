"""`up --from`: an embedded node's directory becomes a cluster; see `local_cluster.adoption`."""

from __future__ import annotations

import asyncio
import shlex
import shutil
from pathlib import Path
from typing import TYPE_CHECKING, Final, Unpack

import click

from aegis_cluster import versions
from aegis_cluster.basics.project import (
    NODES_DIRECTORY,
    PROJECT_FILE,
    has_node_files,
    project_directory,
)
from aegis_cluster.cli.connection import Command, ask_here
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import DEFAULT_REPLICATION
from aegis_cluster.node.local_cluster.adoption import UNFINISHED
from aegis_cluster.node.local_cluster.discovery import embedded_engines
from aegis_cluster.node.local_cluster.node_files import LocalNode, bootstrap_of
from aegis_cluster.node.local_cluster.toml_text import update_project_file

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status import ConnectionOptions

NOT_REPLICATED: Final = "Not all data is replicated yet; `aegis cluster up` continues with that."


def from_option(command: Command) -> Command:
    """Give a command `--from`, as `source`."""
    return click.option(
        "--from",
        "source",
        type=UserPath(exists=True, file_okay=False, resolve_path=True, path_type=Path),
        metavar="DIRECTORY",
        help="Make a stopped application's directory the first node, with all its data and"
        " positions, and replicate it to the others.",
    )(command)


def project_data(directory: Path) -> Path | None:
    """Return the data that a new cluster in this directory takes over, by its project file."""
    from aegis_cluster.client.location import require_data

    file = directory / PROJECT_FILE
    place = load_streaming_config(file).bootstrap if file.exists() else None
    if isinstance(place, str) and not has_node_files(directory):
        raise ConfigError(
            f"{file} names the cluster at {place}, so nothing here would use a new one. Remove its"
            " `bootstrap`, or run this in another directory."
        )
    if isinstance(place, Path) and place.name != NODES_DIRECTORY:
        return require_data(place).resolve()
    return None


def move_project(directory: Path) -> None:
    """Let a project use its nodes, which have taken over its data."""
    update_project_file(directory, {"streaming.bootstrap": f"./{NODES_DIRECTORY}"})


def is_unfinished() -> bool:
    return (project_directory() / UNFINISHED).exists()


def finish(nodes: list[LocalNode], timeout_s: float) -> None:
    """Replicate all topics of the running nodes, and say how the application goes on."""
    from aegis_cluster.cli.backup.progress import progress
    from aegis_cluster.client.admin.replication import replicate_all, spread_leaders
    from aegis_cluster.client.admin.status import client_for

    replicas = DEFAULT_REPLICATION if len(nodes) >= DEFAULT_REPLICATION else 1

    async def work(bootstrap: str, timeout: float, **access: Unpack[ConnectionOptions]) -> int:
        async with client_for(bootstrap, timeout, **access) as (cluster, _):
            with progress("replicated") as show:
                await replicate_all(cluster, replicas, timeout, show)
            if replicas > 1:
                note("balancing the leaders")
                await spread_leaders(cluster, timeout)
            return cluster.metadata.release

    if replicas > 1:
        note(f"replicating all topics to {replicas} nodes")
    try:
        release = asyncio.run(ask_here(work, timeout_s))
    except BaseException:
        note(NOT_REPLICATED)
        raise
    # These files are copies of changelogs, and a cluster's workers keep theirs elsewhere.
    shutil.rmtree(nodes[0].config.data / "streams", ignore_errors=True)
    (project_directory() / UNFINISHED).unlink(missing_ok=True)
    copies = f"{replicas} replicas in sync" if replicas > 1 else "one replica"
    note(
        f"All topics and positions are in the cluster, with {copies}.",
        f"Keep {nodes[0].config.data.resolve()}: it is the data of {nodes[0].name} now.",
        f"Programs in {project_directory()} use it now. Start others with"
        f" AEGIS_BOOTSTRAP={bootstrap_of(nodes)}",
    )
    if release < versions.NEWEST:
        name = versions.name_of(release)
        note(f"The data is of release {name}; `aegis cluster finalize` enables newer features.")


def warn_of_data_left_out() -> None:
    """Inform the user of a new, empty cluster about the applications' directories beside it."""
    for folder in embedded_engines(project_directory()):
        note(
            f"This cluster does not have the data in ./{folder.name}. To continue with that data,"
            f" stop this cluster, and run `aegis cluster up --from {shlex.quote(str(folder))}` in"
            " an empty directory."
        )
