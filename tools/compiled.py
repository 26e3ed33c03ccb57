"""Brings `build/compiled` up to date, where tests and benchmarks run with compiled modules.

The idea: it has the package as `AEGIS_COMPILE=1 pip install .` installs it, and links to everything
else in the project.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from hashlib import sha256
from importlib.metadata import version
from typing import Final

from tools.backend import compile_into
from tools.backend.translation import PACKAGE, ROOT

COMPILED: Final = ROOT / "build" / "compiled"


def ensure_compiled(is_optimized: bool) -> None:
    """An optimized build also serves those who need none."""
    stamp, sources = COMPILED / ".stamp", checksum()
    wanted = sources if is_optimized else f"{sources} quick"
    if stamp.exists() and stamp.read_text() in (sources, wanted):
        return
    shutil.rmtree(COMPILED, ignore_errors=True)
    shutil.copytree(ROOT / PACKAGE, COMPILED / PACKAGE)
    compile_into(COMPILED, is_optimized)
    for path in ROOT.iterdir():
        if path.name not in {PACKAGE, "build", "dist", ".git", "__pycache__"}:
            (COMPILED / path.name).symlink_to(path)
    stamp.write_text(wanted)


def checksum() -> str:
    """A checksum of everything that the compiled package depends on."""
    found = sha256(f"{sys.version} {version('mypy')}".encode())
    for pattern in ("pyproject.toml", "tools/backend/*", f"{PACKAGE}/**/*"):
        for path in sorted(ROOT.glob(pattern)):
            if path.is_file() and path.suffix != ".pyc":
                found.update(bytes(path.relative_to(ROOT)) + path.read_bytes())
    return found.hexdigest()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="without optimization, for tests")
    ensure_compiled(is_optimized=not parser.parse_args().quick)
