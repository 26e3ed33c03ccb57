"""The tools create their environment once and find it again."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from functools import partial
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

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
    for name in ("lib.sh", "constraints.txt"):
        shutil.copy(TOOLS / name, found / "tools")
    shutil.copy(TOOLS.parent / "pyproject.toml", found)
    (found / "aegis_cluster/wire/codec").mkdir(parents=True)
    for name in ("source.py", "source.pxd"):
        (found / "aegis_cluster/wire/codec" / name).touch()
    return found


def ensured(project: Path, setting: str = "") -> str:
    """Let the tools ensure an environment, and return their messages."""
    script = f"""
        set -euo pipefail
        . "{project}/tools/lib.sh"
        find_python() {{ printf '%s' "{project.parent}/python"; }}
        install_project() {{ say installed; }}
        unset AEGIS_PYTHON
        {setting}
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


@pytest.mark.parametrize("content", ["pyvenv.cfg", ".aegis-stamp-test"])
def test_an_environment_of_the_user_is_left_alone(project: Path, content: str) -> None:
    """uv's has no pip. Earlier tools left their stamp in one that had."""
    (project / ".venv").mkdir()
    (project / ".venv" / content).touch()
    assert "Making an environment in .tools-venv" in ensured(project)
    assert ensured(project) == ""
    assert [file.name for file in (project / ".venv").iterdir()] == [content]
    (project / ".tools-venv" / ".aegis-place").unlink()
    with pytest.raises(AssertionError, match="but have not created it"):
        ensured(project)
    assert (project / ".tools-venv" / "bin" / "python").exists()


def test_an_installation_shows_progress_and_builds_no_large_library(project: Path) -> None:
    ensured(project)
    (project / ".venv" / "bin" / "python").write_text("""#!/bin/sh
case $* in *--only-binary=*numpy*) ;; *) exit 0 ;; esac
echo "Collecting click"
if grep -q "^numpy==" "$PIP_CONSTRAINT"; then echo "ERROR: ResolutionImpossible"; exit 1; fi
grep -q "^click==" "$PIP_CONSTRAINT" && echo "Installing collected packages: click, numpy"
""")
    said = bash(f'set -euo pipefail; . "{project}/tools/lib.sh"; install_project sql')
    assert re.search(r"library 1: click\n.* has no wheel .*\n.*click\n  unpacking", said)


def test_python_is_searched_for_without_a_home_variable() -> None:
    script = f"""
        set -euo pipefail
        . "{TOOLS}/lib.sh"
        is_new_enough() {{ false; }}
        find_python || true
    """
    assert "No Python 3.15" in bash(script, PATH=os.environ["PATH"])


def test_an_environment_is_updated_when_other_libraries_are_pinned(project: Path) -> None:
    ensured(project)
    (project / "tools" / "constraints.txt").write_text("click==8.4.0\n")
    assert ensured(project) == "installed\n"


@pytest.mark.parametrize("name", ["source.py", "source.pxd"])
def test_an_environment_is_updated_when_the_codec_has_changed(project: Path, name: str) -> None:
    ensured(project)
    (project / "aegis_cluster/wire/codec" / name).write_text("# edited\n")
    assert ensured(project) == "installed\n"


def test_an_environment_has_the_python_that_is_named(project: Path) -> None:
    ensured(project)
    other = project.parent / "other"
    other.write_text(PYTHON.replace("pip) ;;", 'pip) ;;\n*sys.version\\)) echo "another build" ;;'))
    other.chmod(0o755)
    assert "Making an environment" in ensured(project, f'AEGIS_PYTHON="{other}"')
    assert ensured(project, f'AEGIS_PYTHON="{other}"') == ""
    with pytest.raises(AssertionError, match="AEGIS_PYTHON names /nowhere, which is not a Python"):
        ensured(project, "AEGIS_PYTHON=/nowhere")


def test_every_library_of_the_tests_is_pinned() -> None:
    project = tomllib.loads((TOOLS.parent / "pyproject.toml").read_text())["project"]
    lines = (TOOLS / "constraints.txt").read_text().splitlines()[1:]
    pinned = {canonicalize_name(name): at for name, at in (line.split("==") for line in lines)}
    for line in chain(project["dependencies"], *project["optional-dependencies"].values()):
        wanted = Requirement(line)
        is_for_linux = not wanted.marker or wanted.marker.evaluate({"sys_platform": "linux"})
        if wanted.name != project["name"] and is_for_linux:
            assert pinned[canonicalize_name(wanted.name)] in wanted.specifier, "run ./tools/pin"


def test_a_server_is_installed_once_and_a_failed_installation_is_a_failure(project: Path) -> None:
    ensured(project)
    shutil.copy(TOOLS / "install", project / "tools")
    for name, script in (("micromamba", "echo no such package; exit 1"), ("id", "echo 1000")):
        (project / name).write_text(f"#!/bin/sh\n{script}\n")
        (project / name).chmod(0o755)
    install = partial(
        bash, f'"{project}/tools/install" postgres', PATH=f"{project}:{os.environ['PATH']}"
    )
    with pytest.raises(AssertionError, match=r"no such package\s+postgresql.* could not be"):
        install()
    (project / "micromamba").write_text('#!/bin/sh\nmkdir -p "$4/bin"; cp "$0" "$4/bin/postgres"\n')
    assert install().startswith("Installing postgresql")
    assert install() == ""


@pytest.mark.slow
def test_a_run_in_the_background_receives_signals_and_prints_failures_at_once(
    tmp_path: Path,
) -> None:
    """Shells start background jobs with SIGINT ignored, and `nohup` ignores SIGHUP, too."""
    shutil.copy(TOOLS.parent / "tests" / "conftest.py", tmp_path)
    (tmp_path / "pytest.ini").touch()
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
