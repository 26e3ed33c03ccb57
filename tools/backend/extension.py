"""Builds the record codec: Cython turns it into one C file, and `compiler` builds that."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import zlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tools.backend import compiler
from tools.backend.translation import ROOT

if TYPE_CHECKING:
    from collections.abc import Sequence

FOLDER: Final = Path("aegis_cluster/wire/codec")
SOURCES: Final = ("source.py", "source.pxd", "machine.pxd")
"""The extension holds their checksum, which the package compares when it is imported."""
MODULE: Final = FOLDER / f"compiled{compiler.SUFFIX}"


def build(target: Path, options: Sequence[str] = ("-O2",)) -> None:
    """Write the extension below `target`, with the path that it has in a wheel.

    options: for the compiler and the linker.
    """
    contents = {name: (ROOT / FOLDER / name).read_bytes() for name in SOURCES}
    checksum = zlib.crc32(b"".join(contents.values()))
    # Cython looks for the types of a module under that module's name.
    contents["compiled.pxd"] = contents.pop("source.pxd")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, FOLDER).mkdir(parents=True)
        for name, content in contents.items():
            Path(folder, FOLDER, name).write_bytes(content)
        compile_module(Path(folder), FOLDER / "source.py", checksum, target / MODULE, options)


def compile_module(
    root: Path, source: Path, checksum: int, module: Path, options: Sequence[str] = ("-O2",)
) -> None:
    """Translate a source below `root`, and write it as a module of the same package."""
    name = ".".join((*source.parent.parts, module.name.removesuffix(compiler.SUFFIX)))
    with tempfile.TemporaryDirectory() as folder:
        c_file = str(Path(folder, "codec.c"))
        command = [sys.executable, "-m", "cython", str(source), f"--module-name={name}", "-I."]
        done = subprocess.run(
            [*command, "-o", c_file], cwd=root, capture_output=True, text=True, errors="replace"
        )
        if done.returncode:
            sys.exit(f"Cython cannot translate {source}:\n{done.stderr[-4000:]}")
        compiling = compiler.compiling(f"-DSOURCE_CRC={checksum}UL", *options)
        # A running program keeps the old file, and a starting one never sees half of the new one.
        partial = module.with_suffix(".partial")
        compiler.link([*options, compiler.compile_c(c_file, compiling)], partial)
        partial.replace(module)
