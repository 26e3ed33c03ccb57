"""Installs the servers of other systems into the environment of this project, once."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable

PLACE: Final = Path(sys.prefix, "peers")
_PROJECT: Final = (
    "<project><modelVersion>4.0.0</modelVersion><groupId>peers</groupId><artifactId>jars"
    "</artifactId><version>1</version><dependencies>{}</dependencies></project>"
)
_DEPENDENCY: Final = (
    "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
)


def require(*programs: str) -> None:
    """Raise `ConfigError` with the programs that are not on PATH."""
    missing = [program for program in programs if shutil.which(program) is None]
    if missing:
        raise ConfigError(f"{' and '.join(missing)} cannot be found on PATH")


def installed(name: str, needed: str, fill: Callable[[Path], object]) -> Path:
    """Return `PLACE/name`, and create it first if it is missing.

    needed: the program that installs it. fill: writes the files into a directory. Raises
    `ConfigError` if that is not possible.
    """
    found = PLACE / name
    if not found.exists():
        require(needed)
        PLACE.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=PLACE) as place:
            filled = Path(place, name)
            filled.mkdir()
            fill(filled)
            filled.rename(found)
    return found


def jars(name: str, *artifacts: str) -> Path:
    """Return `PLACE/name` with these artifacts of Maven (`group:name:version`) and all that they
    need. Raises `ConfigError`."""

    def download(place: Path) -> None:
        wanted = "".join(_DEPENDENCY.format(*artifact.split(":")) for artifact in artifacts)
        project = place / "pom.xml"
        project.write_text(_PROJECT.format(wanted), encoding="utf-8")
        goal = ("dependency:copy-dependencies", "-DincludeScope=runtime")
        run(
            "mvn", "--batch-mode", "--quiet", "--file", project, *goal, f"-DoutputDirectory={place}"
        )

    return installed(name, "mvn", download)


def run(*command: str | Path, **environment: str) -> str:
    """Run a program, and return its output. Raises `ConfigError` with its end if it fails."""
    done = subprocess.run(
        command, env={**os.environ, **environment}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise ConfigError(f"{command[0]} failed: {(done.stdout + done.stderr).strip()[-1_000:]}")
    return done.stdout
