"""An old release is extracted from the git history and runs next to today's program."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from chaos.rolling import programs
from chaos.rolling.programs import TODAY, CommandFailed, NotThere, Program, released

if TYPE_CHECKING:
    from pathlib import Path


def where(program: Program, place: Path) -> str:
    """Return the file of the package that the program's processes import."""
    code = "import aegis_cluster.broker, chaos; print(aegis_cluster.__file__)"
    return subprocess.run(
        [sys.executable, "-P", "-c", code],
        cwd=place,
        env=program.environment,
        capture_output=True,
        text=True,
        check=True,
    ).stdout


@pytest.mark.processes
def test_each_process_imports_the_package_of_its_release(old: Program, tmp_path: Path) -> None:
    assert where(old, tmp_path) == f"{old.source}/aegis_cluster/__init__.py\n"
    assert where(TODAY, tmp_path) == f"{TODAY.source}/aegis_cluster/__init__.py\n"
    with pytest.raises(CommandFailed, match="holds no configuration files"):
        old.aegis(tmp_path, "cluster", "down")


@pytest.mark.usefixtures("old")
@pytest.mark.processes
def test_the_client_module_can_be_imported_in_both_releases(old: Program, tmp_path: Path) -> None:
    for program in (old, TODAY):
        command = [sys.executable, "-P", "-c", "import chaos.rolling.client"]
        done = subprocess.run(
            command, cwd=tmp_path, env=program.environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr


@pytest.mark.processes
def test_a_release_that_is_extracted_twice_at_once_is_whole(
    old: Program, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "KEPT", tmp_path)
    rename = os.rename

    def late(source: str, target: Path) -> None:
        monkeypatch.setattr(os, "rename", rename)
        assert released(old.version).source == target
        rename(source, target)

    monkeypatch.setattr(os, "rename", late)
    found = released(old.version)
    assert (found.source / "aegis_cluster" / "__init__.py").exists()
    assert list(tmp_path.iterdir()) == [found.source]


def test_a_release_missing_from_the_git_history_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "KEPT", tmp_path)
    monkeypatch.setitem(programs.COMMITS, "0.1.0", "0" * 40)
    with pytest.raises(NotThere, match="Commit 0000000 is not in the history here"):
        released("0.1.0")
