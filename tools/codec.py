"""Builds the record codec in this checkout, unless it is up to date."""

from __future__ import annotations

import subprocess
import sys

from tools.backend import ROOT, compiler, extension


def is_current() -> bool:
    """Another process looks, because an imported extension cannot be replaced."""
    program = "from aegis_cluster.wire.codec import load_extension; load_extension()"
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True)
    return done.returncode == 0


if __name__ == "__main__" and not is_current():
    compiler.require()
    extension.build(ROOT)
