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

SOURCE: Final = Path("aegis_cluster/wire/compiled_codec.pyx")
MODULE: Final = SOURCE.with_name(SOURCE.stem + compiler.SUFFIX)


def build(target: Path, options: Sequence[str] = ("-O2",), *, root: Path = ROOT) -> None:
    """Write the extension below `target`, with the path that it has in a wheel.

    options: for the compiler and the linker.
    root: the directory that has the package with its source.
    """
    checksum = zlib.crc32((root / SOURCE).read_bytes())
    with tempfile.TemporaryDirectory() as folder:
        c_file = str(Path(folder, "codec.c"))
        command = [sys.executable, "-m", "cython", str(SOURCE), "-o", c_file]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, errors="replace")
        if done.returncode:
            sys.exit(f"Cython cannot translate {SOURCE}:\n{done.stderr[-4000:]}")
        compiling = compiler.compiling(f"-DSOURCE_CRC={checksum}UL", *options)
        # A running program keeps the old file, and a starting one never sees half of the new one.
        partial = target / MODULE.with_suffix(".partial")
        compiler.link([*options, compiler.compile_c(c_file, compiling)], partial)
        partial.replace(target / MODULE)
