"""The programs of two releases: today's, and one from the project's history.

The idea: a release is the source at one commit, which is extracted once and kept. Its processes
find it first on their path. They use the installed libraries, which must satisfy the release's
requirements. Where a release names one exact version, a newer one is accepted, too: 0.1.0 uses only
what has stayed the same.

The rule it protects: no process runs a mixture of both.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from importlib.metadata import version
from io import BytesIO
from pathlib import Path
from typing import Final, NamedTuple

from packaging.requirements import Requirement

from aegis_cluster import versions

ROOT: Final = Path(__file__).parents[2]
KEPT: Final = ROOT / ".venv" / "releases"
COMMITS: Final = {
    "0.1.0": "21eb5dc231eaf1b60a80ad656d815c49824979af",
    "0.2.0": "834222e5b74c50f02f085851434152fabd4a3a7a",
    "0.3.0": "08584678671676403ab7c01dd7598be50cb973e6",
    "0.4.0": "5c2609f42985f86e1c400b8ad98d67a839c6c3d3",
    "0.5.0": "08ccb338fd5a720655bba75c7d82e07fdf22524c",
    "0.6.0": "955aa07957919853edf725b36f39e07a684a6d7d",
    "0.7.0": "12aa34d98a714925ab1370617164f6a502899fb6",
}
"""The commit of each release."""
PREVIOUS: Final = max(
    release for release in COMMITS if versions.release_of(release) == versions.PREVIOUS
)
"""The release from which a cluster is upgraded one node at a time."""


class NotThere(Exception):
    """The project's history here does not have a release."""


class CommandFailed(Exception):
    """A command has failed; the text is its standard error."""


class Program(NamedTuple):
    """The package `aegis_cluster` of one release."""

    version: str
    """Its nodes may report it with `.dev0` at the end; see `is_reported_as`."""
    source: Path
    """The directory that contains the package."""

    @property
    def environment(self) -> dict[str, str]:
        """The environment of its processes, which can also import `chaos`."""
        return {**os.environ, "PYTHONPATH": os.pathsep.join([str(self.source), str(ROOT)])}

    def is_reported_as(self, reported: str | None) -> bool:
        """Whether a node that reports this version runs the program."""
        return reported in (self.version, f"{self.version}.dev0")

    def aegis(self, directory: Path, *arguments: str) -> str:
        """Run an `aegis` command in a directory; return its output. Raises `CommandFailed`."""
        command = [sys.executable, "-P", "-m", "aegis_cluster.cli", *arguments]
        done = subprocess.run(
            command,
            cwd=directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            raise CommandFailed(f"aegis {' '.join(arguments)}: {done.stderr}")
        return done.stdout


TODAY: Final = Program(versions.PROGRAM, ROOT)


def released(release: str) -> Program:
    """The program of a release. Raises `NotThere`."""
    commit = COMMITS[release]
    source = KEPT / f"{release}-{commit[:7]}"
    if not source.exists():
        _take_out(commit, source)
    _check_libraries(release, source)
    return Program(release, source)


def _take_out(commit: str, source: Path) -> None:
    """Extract a commit. The directory is created in one step, since other processes may do the
    same."""
    repository = (ROOT / "chaos").resolve().parent  # ROOT may be build/compiled, which has links
    try:
        found = subprocess.run(
            [
                *("git", "-C", str(repository), "archive", "--format=zip", commit),
                *("aegis_cluster", "pyproject.toml", "README.md", "docs", "examples"),
            ],
            capture_output=True,
            check=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        raise NotThere(
            f"Commit {commit[:7]} is not in the history here; a full clone has it"
            " (`git fetch --unshallow`)."
        ) from error
    source.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=source.parent) as folder:
        zipfile.ZipFile(BytesIO(found.stdout)).extractall(folder)
        try:
            os.rename(folder, source)
        except OSError:
            if not source.exists():
                raise


def _check_libraries(release: str, source: Path) -> None:
    project = tomllib.loads((source / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    for line in project["dependencies"]:
        wanted = Requirement(line.replace("==", ">="))
        if version(wanted.name) not in wanted.specifier:
            raise RuntimeError(
                f"Release {release} needs {line}, and {version(wanted.name)} is installed. Use"
                " an environment with the libraries of that release."
            )
