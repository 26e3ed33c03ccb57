"""Examples that were copied out of the repository say which file they need."""

from __future__ import annotations

import shutil
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from tests.pages.blocks import ROOT

if TYPE_CHECKING:
    from pathlib import Path

WITH_DATA = {
    "flights_and_weather": [],
    "live_tables": [],
    "flights_as_aggregates": [],
    "flights_exactly_once": ["tcp://127.0.0.1:1"],
}


def test_these_are_all_examples_with_data() -> None:
    found = [
        example.stem
        for example in (ROOT / "examples").glob("*.py")
        if "__file__)" in example.read_text()
    ]
    assert sorted(found) == sorted(WITH_DATA)


@pytest.mark.slow
@pytest.mark.parametrize("name", WITH_DATA)
def test_a_copy_names_the_file_that_it_needs(name: str, tmp_path: Path) -> None:
    copy = shutil.copy(ROOT / "examples" / f"{name}.py", tmp_path)
    command = [sys.executable, copy, *WITH_DATA[name]]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode in (1, 2)
    assert "There is no file" in done.stderr
    assert "tests/data" in done.stderr
    assert "Traceback" not in done.stderr
