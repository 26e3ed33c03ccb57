"""`aegis init`: says where a project's data is, and creates that place."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import click

from aegis_cluster.basics.project import (
    NODES_DIRECTORY,
    PROJECT_FILE,
    has_node_files,
    project_directory,
)
from aegis_cluster.cli.connection import Output, prints_result
from aegis_cluster.cli.paths import UserPath
from aegis_cluster.config import load_streaming_config
from aegis_cluster.errors import ConfigError
from aegis_cluster.node.local_cluster.discovery import embedded_engines
from aegis_cluster.node.local_cluster.toml_text import update_project_file

DATA_DIRECTORY: Final = "aegis-data"


@click.command()
@click.argument("place", required=False, type=UserPath())
@prints_result
def init(place: str | None) -> Output:
    """Make this directory a project with its own data.

    This writes aegis.toml, which commands and programs find from any subdirectory, and creates
    ./aegis-data, which needs no server. PLACE is another directory, or the addresses of a cluster.
    Later, `aegis cluster up` moves the project to three nodes. In a project that exists, the
    command only creates a missing directory.

    \b
    Examples:
      aegis init
      aegis init tcp://10.0.0.1:7101,tcp://10.0.0.2:7101
    """
    directory = project_directory()
    if place is not None or load_streaming_config().bootstrap is None:
        directory = Path.cwd()
        update_project_file(directory, {"streaming.bootstrap": place or _usual_place(directory)})
    location = load_streaming_config(directory / PROJECT_FILE).bootstrap
    if isinstance(location, Path):
        if location.name != NODES_DIRECTORY:
            asyncio.run(_create(location))
        elif not has_node_files(location.parent):
            raise ConfigError(f"{location} has no nodes yet; `aegis cluster up` creates them.")
    text = f"Commands and programs in {directory} use {location}."
    return {"file": str(directory / PROJECT_FILE), "bootstrap": str(location)}, text


def _usual_place(directory: Path) -> str:
    """Data that the directory has already is not left behind."""
    if has_node_files(directory):
        return f"./{NODES_DIRECTORY}"
    names = [folder.name for folder in embedded_engines(directory)] or [DATA_DIRECTORY]
    if len(names) > 1:
        raise ConfigError(
            f"{directory} has data in {', '.join(names)}. Say which is the project's, as in"
            f" `aegis init ./{names[0]}`."
        )
    return f"./{names[0]}"


async def _create(path: Path) -> None:
    from aegis_cluster import StreamingEngine

    async with StreamingEngine.open(path, shared=True):
        (path / ".gitignore").write_text("*\n", "utf-8")
