"""Where `connect` finds its data: at the addresses of a cluster, or in a directory.

The rule it protects: a mistyped address never becomes a new directory, in which a program would
store its messages without anybody reading them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, TypeAlias

from aegis_cluster.basics.text.passwords import without_passwords
from aegis_cluster.client.connection.cluster import addresses_of
from aegis_cluster.errors import ConfigError

Location: TypeAlias = "str | os.PathLike[str] | Sequence[str]"

BOOTSTRAP_VARIABLE: Final = "AEGIS_BOOTSTRAP"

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


def locate(given: Location | None, default: Location | None) -> Path | list[str]:
    """The directory or the addresses that are given, else those of the environment, else the
    default. Raises `ConfigError`."""
    if given is not None:
        return _parsed(given)
    if (setting := os.environ.get(BOOTSTRAP_VARIABLE)) is not None:
        # An empty one is refused: it comes from a secret or a template that is missing.
        try:
            return _parsed(setting.strip())
        except ConfigError as error:
            raise ConfigError(f"{BOOTSTRAP_VARIABLE}: {error}", key=BOOTSTRAP_VARIABLE) from None
    if default is None:
        raise ConfigError(
            f"connect() does not name nodes by host and port, and {BOOTSTRAP_VARIABLE} is not set."
            " Set it to the nodes ('tcp://127.0.0.1:7101') or to a directory ('./data'), or write"
            " connect(default='./data').",
            key=BOOTSTRAP_VARIABLE,
        )
    return _parsed(default)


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
