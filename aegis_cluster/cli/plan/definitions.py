"""The file of `aegis plan --save`, with the definition of each part."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from pathlib import Path

PYTHON: Final = sys.implementation.cache_tag


class SavedPart(msgspec.Struct, frozen=True):
    kind: str
    name: str
    definition: dict[str, Any]


class SavedDefinitions(msgspec.Struct, frozen=True):
    format: int
    python: str
    parts: list[SavedPart]


def save(file: Path, parts: list[SavedPart]) -> None:
    """Equal definitions give equal files, so that they can be kept in version control."""
    ordered = sorted(parts, key=lambda part: (part.kind, part.name))
    value = msgspec.to_builtins(SavedDefinitions(versions.PLAN_FILES.newest, PYTHON, ordered))
    file.write_text(json.dumps(value, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def load(file: Path) -> SavedDefinitions:
    """Read a file. Raises `ConfigError`, `OSError`."""
    try:
        saved = msgspec.convert(json.loads(file.read_bytes()), SavedDefinitions)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ConfigError(
            f"{file} is not a file of `aegis plan --save` ({error}). Save it again."
        ) from error
    if saved.format > versions.PLAN_FILES.newest:
        raise ConfigError(f"A later release has written {file}. Save the deployed version again.")
    return saved
