"""Wheels with compiled modules are built for the Python that runs the tool."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from aegis_cluster.bench.run import Plan
from tests.needs import needs
from tools import wheel


def test_each_python_compiles_on_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = tmp_path / "one.c"
    source.touch()
    made: list[str] = []

    def run(command: list[str], **_: object) -> None:
        target = Path(command[-1])
        made.append(target.name)
        target.touch()
        target.with_suffix(".d").write_text(f"{target}: {source}")

    monkeypatch.setattr(subprocess, "run", run)
    for suffix in (".cpython-311-x86_64-linux-gnu.so", ".cpython-312-x86_64-linux-gnu.so") * 2:
        monkeypatch.setattr(wheel, "SUFFIX", suffix)
        wheel.compile_c(str(source), [], ())
    assert len(made) == len(set(made)) == 2


def test_the_benchmark_has_every_scenario_that_makes_the_profile() -> None:
    assert len(Plan(only=wheel.TRAINING).scenarios("fsync")) == len(wheel.TRAINING)


@needs("system", "GCC as the compiler of this Python", wheel.is_gcc)
def test_the_second_compilation_finds_the_profile_of_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(wheel, "COMPILED", tmp_path / "compiled")
    Path("one.c").write_text("int twice(int n) { return n > 0 ? 2 * n : 0; }\n")
    exported = SimpleNamespace(
        name="one", sources=["one.c"], include_dirs=[], extra_compile_args=[]
    )
    monkeypatch.setattr(wheel, "DIRECT_CALLS", [])  # they would hide the function
    strictly = [*wheel.PROFILED, "-Werror=missing-profile"]
    with pytest.raises(subprocess.CalledProcessError):
        wheel.build([exported], strictly)
    for options in (wheel.COUNTING, strictly):
        (built,) = wheel.build([exported], options)
        use = f"import ctypes; assert ctypes.CDLL({str(built)!r}).twice(4) == 8"
        subprocess.run([sys.executable, "-c", use], check=True)
