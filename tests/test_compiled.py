"""The compiled modules are in use where they should be, and nowhere else."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from aegis_cluster.cli import app
from aegis_cluster.testing.knobs import knobs
from aegis_cluster.testing.plan import Plan
from aegis_cluster.versions import PROGRAM
from aegis_cluster.wire.codec import codec
from tests.compiled import COMPILED, is_compiled
from tools.backend.translation import hot_modules

ROOT = Path(__file__).parents[1]
HOT = [path.removesuffix(".py").replace("/", ".") for path in hot_modules()]


@pytest.mark.parametrize("name", HOT)
def test_hot_modules_are_compiled_if_the_tests_ask_for_it(name: str) -> None:
    assert is_compiled(importlib.import_module(name)) == COMPILED


def test_programs_that_tests_start_have_the_same_modules(tmp_path: Path) -> None:
    run = [sys.executable, "-c", f"import {HOT[0]} as hot; print(hot.__file__)"]
    for environment in (os.environ, {**os.environ, "PYTHONPATH": str(ROOT)}):
        done = subprocess.run(run, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.stdout.strip() == importlib.import_module(HOT[0]).__file__, done.stderr


def test_constants_that_simulations_replace_are_not_final() -> None:
    """Compiled code does not look up `Final` names, and its own functions and classes."""
    wanted = knobs(Plan(events=True, producers_known=2, slice_rows=2))
    found = [(module.__name__, name) for module, name, _ in wanted if module.__name__ in HOT]
    assert found
    for module, name in found:
        source = (ROOT / module.replace(".", "/")).with_suffix(".py").read_text()
        assert re.search(rf"^{name}(: (?!Final).*)? = ", source, re.MULTILINE), f"{module}.{name}"


def test_the_version_names_the_build(capsys: pytest.CaptureFixture[str]) -> None:
    app.app.main(["--version"], standalone_mode=False)
    build = {"compiled": "compiled codec", "python": "pure Python"}[codec.NAME]
    if COMPILED:
        build = "compiled"
    assert capsys.readouterr().out == f"aegis, version {PROGRAM} ({build})\n"
