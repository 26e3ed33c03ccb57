"""Where `connect` finds its data: at the addresses of a cluster, or in a directory.

The rule it protects: a mistyped address never becomes a new directory, in which a program would
store its messages without anybody reading them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from aegis_cluster.basics.project import (
    NODES_DIRECTORY,
    PROJECT_FILE,
    has_node_files,
    is_nodes_directory,
    project_directory,
)
from aegis_cluster.basics.text.passwords import without_passwords
from aegis_cluster.client.connection.cluster import addresses_of
from aegis_cluster.config import StreamingConfig, load_streaming_config
from aegis_cluster.errors import ConfigError

type Location = str | os.PathLike[str] | Sequence[str]

BOOTSTRAP_VARIABLE: Final = "AEGIS_BOOTSTRAP"
NO_PLACE: Final = (
    "Nothing says where the data is. Run `aegis init` in your project's directory, or set"
    f" {BOOTSTRAP_VARIABLE} to the nodes of a cluster, such as tcp://127.0.0.1:7101."
)

_PATH: Final = re.compile(r"(\.\.?|~|[A-Za-z]:)[/\\]|/(?!/)")
_PART_OF_ADDRESS: Final = re.compile(r"tcp:|:\d+\W*(,|$)", re.IGNORECASE)
_DIRECTORIES: Final = "The name of a directory begins with './', '../', '~/' or '/'."
_NO_DIRECTORIES: Final = (
    (
        re.compile(r"(\w+:/*)?:memory:|memory:/|file:.*mode=memory", re.IGNORECASE),
        "An engine always has files; for a test, use a temporary directory or testing.Sandbox.",
    ),
    (
        re.compile(r"(tcp|kafka|plaintext):/|[\w.\[\]:-]+:\d+(,|$)", re.IGNORECASE),
        "To use a cluster, call StreamingEngine.connect().",
    ),
    (re.compile(r"[a-z][\w+.-]+:/", re.IGNORECASE), "open() takes a local path, and no URL."),
    (re.compile(r"\$[{\w]|%\w+%"), "Variables in a path are not expanded."),
)


def locate(
    given: Location | None, default: Location | None, config: StreamingConfig | None = None
) -> Path | list[str]:
    """Return a directory or addresses. They are the first of these: what is given, the environment,
    the project's file, the default, and the project's nodes. Raises `ConfigError`."""
    if given is not None:
        return _parsed(given)
    if (setting := os.environ.get(BOOTSTRAP_VARIABLE)) is not None:
        # An empty one is refused: it comes from a secret or a template that is missing.
        try:
            return _parsed(setting.strip())
        except ConfigError as error:
            raise ConfigError(f"{BOOTSTRAP_VARIABLE}: {error}", key=BOOTSTRAP_VARIABLE) from None
    place = (config or load_streaming_config()).bootstrap
    if place is not None:
        return require_data(place) if isinstance(place, Path) else addresses_of(place)
    if default is not None:
        return _parsed(default)
    if has_node_files(directory := project_directory()):
        return directory / NODES_DIRECTORY
    raise ConfigError(NO_PLACE, key=BOOTSTRAP_VARIABLE)


def require_data(place: Path) -> Path:
    """Return the directory that a project names. Raises `ConfigError` if it has no data, since a
    volume may not be mounted yet."""
    if not (is_nodes_directory(place) or os.path.isfile(place / "identity")):
        command = "aegis cluster up" if place.name == NODES_DIRECTORY else "aegis init"
        raise ConfigError(
            f"{PROJECT_FILE} names {place}, which has no data. To begin without any, run"
            f" `{command}`.",
            key="streaming.bootstrap",
        )
    return place


def set_default_location(bootstrap: str | None) -> None:
    """Set or remove the variable that `locate` reads, for a test."""
    if bootstrap is None:
        os.environ.pop(BOOTSTRAP_VARIABLE, None)
    else:
        os.environ[BOOTSTRAP_VARIABLE] = bootstrap


def check_is_directory(path: str | os.PathLike[str]) -> None:
    """Raise `ConfigError` for a path that is probably meant as something else than a directory."""
    text = os.fspath(path)
    for pattern, advice in _NO_DIRECTORIES:
        if pattern.match(text):
            raise ConfigError(
                f"{without_passwords(text)!r} does not look like a directory. {advice} If you mean"
                " the directory, begin with './'."
            )


def _parsed(location: Location) -> Path | list[str]:
    is_path = isinstance(location, os.PathLike)
    if isinstance(location, os.PathLike):
        location = os.fspath(location)
    if isinstance(location, str):
        is_path = is_path or _PATH.match(location) is not None
        if is_path and not _PART_OF_ADDRESS.search(location):
            return Path(location)
    try:
        return addresses_of(location)
    except ConfigError as error:
        if not isinstance(location, str) or ":" in location:
            raise
        if location and os.path.isfile(os.path.join(location, "identity")):  # as commands do
            return Path(location)
        raise ConfigError(f"{error} {_DIRECTORIES}") from None
