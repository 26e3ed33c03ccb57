"""Builds the site from a copy of the pages that keeps the repository's layout, so that the same
relative links work in both. The generated references exist only in that copy."""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from tools.site.reference import filled

ROOT: Final = Path(__file__).resolve().parents[2]
BUILD: Final = ROOT / "build" / "docs"
SOURCES: Final = (
    "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "LICENSE", "docs/**/*.*",
    "examples/*.*", "nodes/chart/alerts.yml",
)  # fmt: skip


def build() -> int:
    """Return the generator's exit code."""
    shutil.rmtree(BUILD, ignore_errors=True)
    for file in (file for pattern in SOURCES for file in ROOT.glob(pattern)):
        copy = BUILD / "pages" / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".md":
            copy.write_text(filled(file.read_text("utf-8")), encoding="utf-8")
        else:
            shutil.copy(file, copy)
    shutil.copy(Path(__file__).with_name("mkdocs.yml"), BUILD)
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    return subprocess.call(command, cwd=BUILD)


def main() -> None:
    parser = argparse.ArgumentParser("./tools/docs", description="Build the documentation site.")
    parser.add_argument(
        "--serve", nargs="?", type=int, const=8000, metavar="PORT", help="then serve it (8000)"
    )
    port = parser.parse_args().serve
    if code := build():
        sys.exit(code)
    print(f"The site is in {BUILD / 'site'}.", flush=True)
    if port is None:
        print("To read and search it, run ./tools/docs --serve.")
    else:
        server = ["http.server", "--bind=127.0.0.1", f"--directory={BUILD / 'site'}", str(port)]
        os.execv(sys.executable, [sys.executable, "-m", *server])


if __name__ == "__main__":
    main()
