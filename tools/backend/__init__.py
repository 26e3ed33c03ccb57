"""The build backend that pip, uv and cibuildwheel call: setuptools, Cython, and on request mypyc.

The idea: setuptools always builds the pure wheel, and `archives` adds what was compiled to it. That
is the record codec (`extension`), and with `AEGIS_COMPILE=1` also the hot modules, which
`translation` turns into C. `compiler` builds both. `AEGIS_COMPILE=0` compiles nothing.

The rule it protects: without the variable an installation succeeds on any machine, if necessary
without the codec. With 1, it fails rather than leaving anything out.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from tools.backend import archives, compiler, extension, translation
from tools.backend.translation import ROOT


def _setting() -> str:
    value = os.environ.get("AEGIS_COMPILE", "")
    if value not in ("", "0", "1"):
        sys.exit(f'AEGIS_COMPILE is "{value}". Use 1 for the compiled build, or 0 for pure Python.')
    return value


def is_compiling() -> bool:
    return _setting() == "1"


def _succeeds(step: Callable[[], object]) -> bool:
    """Take a step towards the codec, unless that is switched off. It may fail by default."""
    if _setting() == "0":
        return False
    try:
        step()
    except (SystemExit, OSError) as failure:
        if is_compiling():
            raise
        print(
            f"The codec is installed uncompiled, which is slower. {failure}",
            file=sys.stderr,
            flush=True,
        )
        return False
    return True


def _build_codec(target: Path) -> None:
    compiler.require()
    extension.build(target)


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
    if not _succeeds(compiler.require):  # before anything is downloaded
        return []
    settings = translation.settings()
    return settings["codec-requires"] + (settings["compile-requires"] if is_compiling() else [])


get_requires_for_build_editable = get_requires_for_build_wheel


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Any = None) -> str:
    return _setuptools().prepare_metadata_for_build_wheel(metadata_directory, config_settings)


prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    shutil.rmtree(ROOT / "build" / "lib", ignore_errors=True)  # may have modules that are gone
    with tempfile.TemporaryDirectory() as folder:
        modules = Path(folder, "modules")
        if not _succeeds(partial(_build_codec, modules)):
            return _setuptools().build_wheel(wheel_directory, config_settings, metadata_directory)
        pure = _setuptools().build_wheel(folder, config_settings, metadata_directory)
        if is_compiling():
            compile_into(modules)
        return archives.with_compiled(Path(folder, pure), modules, Path(wheel_directory)).name


def build_editable(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    if is_compiling():
        sys.exit(
            "An editable installation cannot be compiled, because it would ignore your edits."
            " Leave out -e (with `uv sync`, add --no-editable), or unset AEGIS_COMPILE."
        )
    if not _succeeds(partial(_build_codec, ROOT)):
        (ROOT / extension.MODULE).unlink(missing_ok=True)
    return _setuptools().build_editable(wheel_directory, config_settings, metadata_directory)


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    name = _setuptools().build_sdist(sdist_directory, config_settings)
    backend = [ROOT / "tools/__init__.py", *sorted(ROOT.glob("tools/backend/*.*"))]
    archives.add_to_sdist(Path(sdist_directory, name), ROOT, backend)
    return name
