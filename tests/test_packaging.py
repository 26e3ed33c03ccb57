"""An installation compiles what the machine and `AEGIS_COMPILE` allow, and says why it cannot."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.tags import sys_tags
from packaging.utils import parse_wheel_filename

from tools import backend
from tools.backend import ROOT, archives, extension, translation


def run(place: Path, *command: object, **variables: str) -> str:
    environment = os.environ | {"PYTHONPATH": "", "AEGIS_COMPILE": ""} | variables
    done = subprocess.run(command, cwd=place, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def unpacked_sdist(place: Path, *package: str) -> Path:
    """Build an sdist with these files or directories of the package."""
    for name in ("pyproject.toml", "pytest_aegis.py", "tools", *package):
        (target := place / "checkout" / name).parent.mkdir(parents=True, exist_ok=True)
        (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, target)
    run(place / "checkout", sys.executable, "-c", "import tools.backend as b; b.build_sdist('..')")
    (sdist,) = place.glob("*.tar.gz")
    run(place, "tar", "xf", sdist)
    return place / sdist.name.removesuffix(".tar.gz")


@pytest.mark.processes
def test_an_sdist_gives_a_pure_wheel_without_a_compiler_or_leftovers(tmp_path):
    source = unpacked_sdist(tmp_path, "aegis_cluster/__init__.py", "aegis_cluster/versions.py")
    (source / "build/lib/aegis_cluster").mkdir(parents=True)
    (source / "build/lib/aegis_cluster/stale.so").touch()
    code = "import tools.backend as b; assert not b.get_requires_for_build_wheel()"
    run(source, sys.executable, "-c", f"{code}; b.build_wheel('..')", CC="nothing")
    (built,) = tmp_path.glob("*-py3-none-any.whl")
    with ZipFile(built) as wheel:
        files = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert files == {"aegis_cluster/__init__.py", "aegis_cluster/versions.py", "pytest_aegis.py"}


@pytest.mark.versions
@pytest.mark.timeout(3_600)
def test_pip_installs_the_compiled_build_and_then_the_pure_one(tmp_path):
    source, venv = unpacked_sdist(tmp_path, "aegis_cluster"), tmp_path / "venv"
    run(tmp_path, sys.executable, "-m", "venv", venv)
    run(tmp_path, venv / "bin/pip", "install", source, AEGIS_COMPILE="1")
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]
    for command in settings["test-command"]:
        run(tmp_path, "sh", "-c", command, PATH=f"{venv}/bin:{os.environ['PATH']}")
    run(tmp_path, venv / "bin/pip", "install", source)
    assert run(tmp_path, venv / "bin/aegis", "--version").endswith("(compiled codec)\n")
    run(tmp_path, venv / "bin/pip", "install", source, CC="nothing")
    assert run(tmp_path, venv / "bin/aegis", "--version").endswith("(pure Python)\n")
    assert [path for path in venv.rglob("*.so") if "site-packages/aegis" in str(path)] == []


@pytest.mark.parametrize(
    ("value", "program", "has_headers", "advice"),
    [
        ("maybe", "true", True, 'AEGIS_COMPILE is "maybe". Use 1'),
        ("1", "nothing", True, '"nothing" was not found. Install'),
        ("1", "true", False, r"Python.h is missing. Install them \(apt install python3.\d+-dev"),
        ("1", "false", True, "The C compiler failed with exit code 1"),
    ],
)
def test_a_build_that_cannot_work_stops_at_once(
    value, program, has_headers, advice, tmp_path, monkeypatch
):
    monkeypatch.setenv("AEGIS_COMPILE", value)
    monkeypatch.setenv("CC", program)
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path))
    if has_headers:
        (tmp_path / "Python.h").touch()
    with pytest.raises(SystemExit, match=advice):
        backend.get_requires_for_build_wheel()


@pytest.mark.parametrize(
    ("value", "program", "wants_cython"),
    [("", "true", True), ("", "nothing", False), ("", "false", False), ("0", "true", False)],
)
def test_a_plain_build_wants_cython_only_if_it_can_compile(
    value, program, wants_cython, tmp_path, monkeypatch
):
    monkeypatch.setenv("AEGIS_COMPILE", value)
    monkeypatch.setenv("CC", program)
    monkeypatch.setattr(sysconfig, "get_path", lambda _: str(tmp_path))
    (tmp_path / "Python.h").touch()
    for hook in (backend.get_requires_for_build_wheel, backend.get_requires_for_build_editable):
        assert any(name.startswith("cython") for name in hook()) is wants_cython


@pytest.mark.system
def test_an_sdist_gives_a_wheel_with_the_codec_and_its_sources(tmp_path):
    modules = ["aegis_cluster/__init__.py", "aegis_cluster/versions.py", "aegis_cluster/wire"]
    source = unpacked_sdist(tmp_path, *modules)
    run(source, sys.executable, "-c", "import tools.backend as b; b.build_wheel('..')")
    (path,) = tmp_path.glob("*.whl")
    with ZipFile(path) as wheel:
        names = {Path(name).name for name in wheel.namelist() if "/wire/codec/" in name}
    assert names == {"__init__.py", "machine.py", *extension.SOURCES, extension.MODULE.name}
    assert "-any" not in path.name


def test_an_editable_installation_is_not_compiled(tmp_path, monkeypatch):
    monkeypatch.setenv("AEGIS_COMPILE", "1")
    with pytest.raises(SystemExit, match="Leave out -e"):
        backend.build_editable(str(tmp_path))


def test_every_listed_module_exists():
    listed = translation.settings()
    for name in (*listed["compiled"], *listed["interpreted"]):
        assert any(ROOT.glob(f"aegis_cluster/{name}.py")), name


@pytest.mark.parametrize(
    ("body", "is_kept"),
    [
        ("self.a = 1", True),
        ("self.a: int", True),
        ("self.a, b = 1, 2", True),
        ("yield 1", True),
        ("return f(self.a, b=self.b == 1)", False),
    ],
)
def test_an_outline_keeps_what_tells_types(body, is_kept):
    source = "class A:\n    def e(self): ...\n    async def f(self):\n        {}\nB = 1\n".format
    assert translation.outline(source(body)) == source(body if is_kept else "assert False")


def test_a_wheel_has_the_compiled_modules_beside_the_sources(tmp_path):
    pure, about = tmp_path / "aegis_cluster-1-py3-none-any.whl", "aegis_cluster-1.dist-info"
    with ZipFile(pure, "w") as file:
        file.writestr("aegis_cluster/one.py", "1")
        file.writestr(f"{about}/WHEEL", "Root-Is-Purelib: true\nTag: py3-none-any\n")
        file.writestr(f"{about}/RECORD", "")
    modules = ("aegis_cluster__mypyc.so", "aegis_cluster/one.so")
    (tmp_path / "aegis_cluster").mkdir()
    for name in modules:
        (tmp_path / name).write_text("code")
    path = archives.with_compiled(pure, tmp_path, tmp_path)
    (tag,) = parse_wheel_filename(path.name)[3]
    assert tag in sys_tags()
    assert not tag.platform.startswith(("any", "manylinux"))
    with ZipFile(path) as archive:
        assert {"aegis_cluster/one.py", *modules} < set(archive.namelist())
        listed = archive.read(f"{about}/RECORD").decode().splitlines()
        assert [line.partition(",")[0] for line in listed] == archive.namelist()
        assert archive.read(f"{about}/WHEEL").decode() == f"Root-Is-Purelib: false\nTag: {tag}\n"
