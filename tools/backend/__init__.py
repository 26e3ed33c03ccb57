"""The build backend that pip, uv and cibuildwheel call: setuptools, and on request mypyc.

The idea: setuptools always builds the pure wheel. With `AEGIS_COMPILE=1`, `translation` turns the
hot modules into C, `compiler` builds them, and `archives` adds them to that wheel.

The rule it protects: the variable alone decides. A compiled build fails rather than becoming a pure
one, and works in a temporary directory, so that a later build finds nothing of it.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from tools.backend import archives, compiler, translation
from tools.backend.translation import ROOT


def is_compiling() -> bool:
    value = os.environ.get("AEGIS_COMPILE", "")
    if value not in ("", "0", "1"):
        sys.exit(f'AEGIS_COMPILE is "{value}". Use 1 for the compiled build, or 0 for pure Python.')
    return value == "1"


def compile_into(target: Path, is_optimized: bool = True) -> None:
    """Write the compiled modules below `target`, with the paths that they have in a wheel."""
    compiler.require()
    print(f"Compiling {len(translation.hot_modules())} modules.", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory() as folder:
        library, *stubs = translation.translate(Path(folder))
        compiler.build(library, stubs, target, is_optimized)


def _setuptools() -> Any:
    from setuptools import build_meta  # tests import this package without having setuptools

    return build_meta


# ---- the hooks of PEP 517 and PEP 660


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    if not is_compiling():
        return []
    compiler.require()  # before anything is downloaded
    return translation.settings()["compile-requires"]


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Any = None) -> str:
    return _setuptools().prepare_metadata_for_build_wheel(metadata_directory, config_settings)


prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    shutil.rmtree(ROOT / "build" / "lib", ignore_errors=True)  # may have modules that are gone
    if not is_compiling():
        return _setuptools().build_wheel(wheel_directory, config_settings, metadata_directory)
    with tempfile.TemporaryDirectory() as folder:
        pure = _setuptools().build_wheel(folder, config_settings, metadata_directory)
        compile_into(modules := Path(folder, "modules"))
        return archives.with_compiled(Path(folder, pure), modules, Path(wheel_directory)).name


def build_editable(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    if is_compiling():
        sys.exit(
            "An editable installation cannot be compiled, because it would ignore your edits."
            " Leave out -e (with `uv sync`, add --no-editable), or unset AEGIS_COMPILE."
        )
    return _setuptools().build_editable(wheel_directory, config_settings, metadata_directory)


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    name = _setuptools().build_sdist(sdist_directory, config_settings)
    backend = [ROOT / "tools/__init__.py", *sorted(ROOT.glob("tools/backend/*.py"))]
    archives.add_to_sdist(Path(sdist_directory, name), ROOT, backend)
    return name
