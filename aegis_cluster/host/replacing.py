"""Replaces a file in one step, so that no reader finds it half written."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

PARTIAL_SUFFIX: Final = ".unfinished"


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Yield the name for a new file, which takes the place of `path` unless the block fails."""
    temporary = path.with_name(f"{path.name}.{os.urandom(4).hex()}{PARTIAL_SUFFIX}")
    try:
        yield temporary
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
