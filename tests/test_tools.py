"""The tools create their environment once and find it again."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

TOOLS = Path(__file__).parents[1] / "tools"

PYTHON = f"""#!/bin/sh
case $2 in
venv) mkdir -p "$3/bin" && cp "$0" "$3/bin/python" ;;
pip) ;;
*) exec "{sys.executable}" "$@" ;;
esac
"""
"""A stand-in for Python that creates environments which contain only itself."""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a checkout whose path contains a space."""
    python = tmp_path / "python"
    python.write_text(PYTHON)
    python.chmod(0o755)
    found = tmp_path / "a project"
    (found / "tools").mkdir(parents=True)
    shutil.copy(TOOLS / "lib.sh", found / "tools")
    shutil.copy(TOOLS.parent / "pyproject.toml", found)
    return found


def ensured(project: Path) -> str:
    """Let the tools ensure an environment, and return their messages."""
    script = f"""
        set -euo pipefail
        . "{project}/tools/lib.sh"
        find_python() {{ printf '%s' "{project.parent}/python"; }}
        install_project() {{ say installed; }}
        ensure_environment
    """
    return bash(script)


def bash(script: str, **environment: str) -> str:
    done = subprocess.run(
        ["bash", "-c", script],
        env=environment or dict(os.environ),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_an_environment_is_created_once_and_again_after_the_project_was_moved(
    project: Path,
) -> None:
    assert "Making an environment" in ensured(project)
    assert ensured(project) == ""
    moved = project.rename(project.with_name("moved"))
    assert "Making an environment" in ensured(moved)
    assert ensured(moved) == ""


def test_python_is_searched_for_without_a_home_variable() -> None:
    script = f"""
        set -euo pipefail
        . "{TOOLS}/lib.sh"
        is_new_enough() {{ false; }}
        find_python || true
    """
    assert "No Python 3.11" in bash(script, PATH=os.environ["PATH"])


def test_postgresql_for_the_tests_is_installed_once(tmp_path: Path) -> None:
    installer = tmp_path / "micromamba"
    installer.write_text('#!/bin/sh\nmkdir -p "$4/bin"; cp "$0" "$4/bin/postgres"\n')
    installer.chmod(0o755)
    script = f"""
        set -euo pipefail
        . "{TOOLS}/lib.sh"
        VENV="{tmp_path}"
        ensure_postgres
        say again
        ensure_postgres
    """
    said = bash(script, PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert said.startswith("Installing postgresql")
    assert said.endswith("again\n")


@pytest.mark.slow
def test_a_run_in_the_background_receives_signals_and_prints_failures_at_once(
    tmp_path: Path,
) -> None:
    """Shells start background jobs with SIGINT ignored, and `nohup` ignores SIGHUP, too."""
    shutil.copy(TOOLS.parent / "tests" / "conftest.py", tmp_path)
    (tmp_path / "test_two.py").write_text("""
import subprocess, sys

def test_a_child_ends_by_its_signals():
    for signal in (1, 2):
        code = f"import os; os.kill(os.getpid(), {signal}); input()"
        done = subprocess.run([sys.executable, "-c", code], capture_output=True)
        assert done.returncode == -signal

def test_that_fails():
    raise SystemExit("no")

def test_that_comes_later():
    print("later")
""")
    pytest_run = f'"{sys.executable}" -m pytest -p no:cacheprovider -s'
    script = f"trap '' INT HUP; cd '{tmp_path}'; {pytest_run} >&2 || true"
    said = bash(script, PYTHONPATH=str(TOOLS.parent), PATH=os.environ["PATH"])
    assert "2 passed" in said
    assert said.index("FAILED test_two.py::test_that_fails (call)") < said.index("later")
