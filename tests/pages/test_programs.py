"""Every program and every command on the pages works, in the order in which a reader runs them."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import pytest

from aegis_cluster.node.free_ports import free_base_port
from tests.needs import needs_postgres
from tests.pages.blocks import AEGIS, ROOT, blocks, moved, run, run_page

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
WITH_PROGRAMS = [
    pytest.param(page, id=page.stem, marks=[pytest.mark.base] if page.parent == ROOT else [])
    for page in PAGES
    if any(one.language in {"python", "console"} for one in blocks(page.read_text("utf-8")))
]
RUN_ELSEWHERE = {
    "flights_exactly_once",
    "from_kafka",
    "into_sql",
    "retries",
    "shop",
    "test_with_engine",
    "web_events",
    "with_pandas",
}
"""`test_flights` and `test_shop`, which have a cluster, and `test_recipes`, which checks results,
run these examples."""
EXAMPLES = [
    pytest.param(one, id=one.stem, marks=[needs_postgres()] if "postgres" in one.stem else [])
    for one in sorted((ROOT / "examples").glob("*.py"))
    if one.stem not in RUN_ELSEWHERE
]

LEFT_OUT = {
    "python3 -m venv .venv && source .venv/bin/activate",
    "pip install .",
    "./tools/demo",
    "./tools/test",
}
"""The tests already have an environment, and `test_demo` runs the demo."""

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """Return an empty directory inside a checkout, as the guide assumes."""
    for name in ("tests", "examples"):
        (tmp_path / name).symlink_to(ROOT / name)
    directory = tmp_path / "first"
    directory.mkdir()
    yield directory
    if (directory / "nodes").exists():
        run([str(AEGIS), "cluster", "down"], directory)


@pytest.mark.parametrize("page", WITH_PROGRAMS)
def test_the_programs_and_commands_of_a_page_work(page: Path, directory: Path) -> None:
    run_page(moved(page.read_text("utf-8"), free_base_port()), directory, LEFT_OUT)
    for program in sorted(directory.glob("*.py")):
        if "Engine.open(" in program.read_text("utf-8"):  # the others need the page's cluster
            run([sys.executable, program.name], directory, "when it runs again")


@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_runs_twice_in_an_empty_directory(example: Path, tmp_path: Path) -> None:
    """Each example checks its own results."""
    for _ in range(2):
        assert run([sys.executable, str(example)], tmp_path).strip()
