"""Chooses the record codec: the compiled extension if it is built, otherwise the one in Python.

The rule it protects: an extension that was built from another source than the one beside it is
never used. That happens in a checkout, after an edit or a pull.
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
_EXTENSION: Final = "aegis_cluster.wire.compiled_codec"
_SOURCE: Final = Path(__file__).with_name("compiled_codec.pyx")
_ADVICE: Final = "Install the package again, or run `python -m tools.codec` in a checkout."

log = logging.getLogger(__name__)


def load_extension() -> ModuleType:
    """Import the extension. Raises `ImportError` if it is missing, broken or outdated."""
    extension = import_module(_EXTENSION)
    # Programs that bundle an application leave the source out.
    if _SOURCE.exists() and zlib.crc32(_SOURCE.read_bytes()) != extension.BUILT_FROM:
        raise ImportError(f"it was built from another version of {_SOURCE}")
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
                log.warning("%s Until then, the slower one in Python is used.", problem)
    return import_module("aegis_cluster.wire.plain_codec")


if TYPE_CHECKING:
    from aegis_cluster.wire import compiled_codec

    codec = compiled_codec
else:
    codec = choose(os.environ.get(VARIABLE, ""))
