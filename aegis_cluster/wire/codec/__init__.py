"""Chooses the record codec: the extension if it is built, otherwise `source` as it is.

The extension has a name of its own, so Python never imports it in the place of its source. And it
is not used if it was built from other files than those beside it, as in a checkout after an edit.
"""

from __future__ import annotations

import logging
import os
import zlib
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from types import ModuleType

VARIABLE: Final = "AEGIS_CODEC"
_EXTENSION: Final = "aegis_cluster.wire.codec.compiled"
_FOLDER: Final = Path(__file__).parent
_SOURCES: Final = ("source.py", "source.pxd", "machine.pxd")
_ADVICE: Final = "Install the package again, or run `python -m tools.codec` in a checkout."

log = logging.getLogger(__name__)


def load_extension() -> ModuleType:
    """Import the extension. Raises `ImportError` if it is missing, broken or outdated."""
    extension = import_module(_EXTENSION)
    # Programs that bundle an application leave the sources out.
    sources = [path.read_bytes() for name in _SOURCES if (path := _FOLDER / name).exists()]
    if sources and zlib.crc32(b"".join(sources)) != extension.BUILT_FROM:
        raise ImportError(f"it was built from another version of the files in {_FOLDER}")
    return extension


def choose(wanted: str) -> ModuleType:
    """Return a codec. Raises `ConfigError`.

    wanted: "compiled", "python", or "" for the faster one that is there.
    """
    if wanted not in ("", "compiled", "python"):
        raise ConfigError(f'{VARIABLE} is "{wanted}". Use "compiled" or "python", or unset it.')
    if wanted != "python":
        try:
            return load_extension()
        except Exception as error:  # an outdated one may fail in any way
            problem = f"The compiled codec cannot be used: {error}. {_ADVICE}"
            if wanted:
                raise ConfigError(problem) from error
            if not (isinstance(error, ModuleNotFoundError) and error.name == _EXTENSION):
                log.warning("%s Until then, it runs uncompiled, which is slower.", problem)
    return import_module("aegis_cluster.wire.codec.source")


if TYPE_CHECKING:
    from aegis_cluster.wire.codec import source

    codec = source
else:
    codec = choose(os.environ.get(VARIABLE, ""))
