"""The tiers together are all tests, and `./tools/test` runs them without hiding a failure."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import planted, tiers
from tools import test as tool

ROOT = Path(__file__).parents[1]

COLLECT = """
import json, sys, pytest

class Lister:
    def pytest_collection_finish(self, session):
        from tests import tiers
        found = {"all": [item.nodeid for item in session.items]}
        for tier in sys.argv[2:]:
            session.config.option.tier, items = [tier], [*session.items]
            tiers.pytest_collection_modifyitems(session.config, items)
            found[tier] = [item.nodeid for item in items]
        with open(sys.argv[1], "w") as file:
            json.dump(found, file)

sys.exit(pytest.main(["--collect-only", "-qq"], [Lister()]))
"""


@pytest.mark.slow
def test_the_tiers_together_run_every_test_once(tmp_path):
    run = {
        name: step.command
        for name, tier in tool.TIERS.items()
        for step in tier.steps
        if f"--tier={name}" in step.command
    }
    for command in run.values():  # nothing else narrows what they run
        assert all(one.startswith(("-q", "-n", "--tier=", "--dist=")) for one in command[3:])
    listing = [sys.executable, "-c", COLLECT, tmp_path / "found", *run]
    done = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    found = json.loads((tmp_path / "found").read_text())
    everything = found.pop("all")
    assert sorted(test for tests in found.values() for test in tests) == sorted(everything)
    assert all(found.values()), "a tier is empty"
    files = {str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")}
    assert {test.partition("::")[0] for test in everything} == files


def test_ci_runs_every_tier_but_the_matrix_of_versions():
    (call,) = (line for line in (ROOT / ".ci/run").read_text().splitlines() if "exec" in line)
    assert call == 'exec ./tools/test --all --install "$@"'
    chosen, installs, options = tool.parse(["--all", "--install"])
    assert (set(tool.TIERS) - set(chosen), installs, options) == ({"versions"}, True, [])


@pytest.mark.parametrize(
    ("arguments", "chosen", "options"),
    [
        ("", ["base"], ""),
        ("-k clients", ["base"], "-k clients"),
        ("tests/raft -x", ["base"], "tests/raft -x"),
        ("databases", ["databases"], ""),
        ("clients base -k system", ["base", "clients"], "-k system"),
        ("versions --all", [*tool.TIERS], ""),
    ],
)
def test_arguments_name_tiers_and_then_options_of_pytest(arguments, chosen, options, monkeypatch):
    monkeypatch.chdir(ROOT)
    assert tool.parse(arguments.split()) == (chosen, False, options.split())


def test_a_mistyped_tier_is_refused(capsys):
    with pytest.raises(SystemExit):
        tool.parse(["database"])
    assert '"database" is neither a tier nor a path. The tiers: base, ' in capsys.readouterr().err


# ---- a project of a few tests

SAMPLE = """
import os, pytest
from tests.tiers import does_not_apply

def test_passes(tmp_path):
    assert tmp_path.is_relative_to(os.getcwd())

def test_has_no_meaning():
    does_not_apply("never")

@pytest.mark.xfail(strict=True)
def test_is_known_to_fail():
    assert False

@pytest.mark.simulation
def test_fails():
    assert 1 == 2

@pytest.mark.processes
@pytest.mark.databases(needs="a server", is_there=lambda: False)
def test_lacks_its_server():
    pass

@pytest.mark.databases
def test_skips_itself():
    pytest.importorskip("no_such_library")
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Its tiers are the real ones with one process, and `lint` in the place of ruff and mypy."""
    (tmp_path / "tests").mkdir()
    for module in (tiers, planted):
        (tmp_path / "tests" / Path(module.__file__).name).write_text(
            Path(module.__file__).read_text()
        )
    (tmp_path / "tests/__init__.py").touch()
    (tmp_path / "tests/known_seeds.txt").touch()
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["tests.tiers", "tests.planted"]')
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p xdist")
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    (tmp_path / "lint.py").touch()
    small = {name: tool.Tier(name, [tool.pytest(name, workers=0)]) for name in tiers.TIERS}
    small["base"].steps.insert(0, tool.Step("lint", tool.python("lint"), is_beside=True))
    monkeypatch.setattr(tool, "ROOT", tmp_path)
    monkeypatch.setattr(tool, "TIERS", small)
    monkeypatch.setitem(os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return tmp_path


@pytest.mark.slow
def test_the_base_ends_with_the_tiers_that_it_left_out(project, capfd):
    assert tool.main([]) == 0
    said = capfd.readouterr().out
    assert "base: passed, 1 tests, " in said
    assert " s  test_sample.py" in said
    left_out = said.partition("Tiers that were left out")[2].splitlines()[1:]
    assert [line.split()[0] for line in left_out] == [*tiers.TIERS[1:]]
    assert not [*(project / ".tmp").iterdir()]


@pytest.mark.slow
def test_all_failures_are_listed_at_the_end_and_a_missing_requirement_is_one(project, capfd):
    (project / "lint.py").write_text("raise SystemExit(3)")
    assert tool.main(["base", "simulation", "databases", "clients"]) == 1
    listed = capfd.readouterr().out.rpartition("\nFailed:\n")[2].partition("\n\n")[0]
    assert [line.split(": ")[:2] for line in listed.splitlines()] == [
        ["  base", "lint ended with 3"],
        ["  clients", "pytest ended with 5"],
        ["  databases", "test_sample.py::test_lacks_its_server"],
        ["  databases", "test_sample.py::test_skips_itself"],
        ["  simulation", "test_sample.py::test_fails"],
    ]
    assert "it needs a server" in listed


@pytest.mark.slow
def test_options_that_leave_no_test_are_a_failure(project, capfd):
    assert tool.main(["-k", "lacks"]) == 1
    assert "The options have left no test" in capfd.readouterr().out


@pytest.mark.slow
def test_stale_seeds_are_named_and_renewed(project, capfd):
    (project / "test_sample.py").write_text("""
import pytest
from tests.planted import find

def moved(): ...
def stays(): ...

@pytest.mark.mistakes
@pytest.mark.parametrize("mistake", [moved, stays])
def test_found(mistake):
    find(mistake, lambda seed: seed in (3, 7))
""")
    known = project / "tests/known_seeds.txt"
    known.write_text("gone 1\nmoved 5\nstays 7\n")
    assert tool.main(["mistakes"]) == 0
    assert "which ./tools/seeds ends: moved\n" in capfd.readouterr().out
    assert tool.main(["mistakes", "--renew-seeds", "-k", "moved"]) == 0
    assert known.read_text().splitlines()[1:] == ["gone 1", "moved 3", "stays 7"]
    assert tool.main(["mistakes", "--renew-seeds", "-n1"]) == 0
    assert known.read_text().splitlines()[1:] == ["moved 3", "stays 7"]
