"""Puts settings into TOML files, and keeps their comments and their layout."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from aegis_cluster.basics.project import PROJECT_FILE
from aegis_cluster.config import load_streaming_config
from aegis_cluster.host import owners

if TYPE_CHECKING:
    from pathlib import Path


def with_settings(text: str, settings: Mapping[str, object]) -> str:
    """Return the text with these settings, which are given by dotted keys such as "node.http"."""
    import tomlkit  # few commands write a file

    document = tomlkit.parse(text)
    for dotted, value in settings.items():
        *path, key = dotted.split(".")
        table: Any = document
        for name in path:
            table = table.setdefault(name, {})
        table[key] = value
    return tomlkit.dumps(document)


def update_project_file(directory: Path, settings: Mapping[str, object]) -> None:
    """Put settings into a project's file, which is created if necessary. Raises `ConfigError` if
    the file is invalid."""
    file = directory / PROJECT_FILE
    if file.exists():
        load_streaming_config(file, environ={})
        file.write_text(with_settings(file.read_text("utf-8-sig"), settings), "utf-8")
    else:
        file.write_text(with_settings("", settings), "utf-8")
        owners.give(file)
