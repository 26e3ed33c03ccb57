"""Programs for earlier releases can import modules from their old paths."""

import importlib
import os
import pickle
import subprocess
import sys

import pytest

from aegis_cluster.basics.old_paths import MOVED


@pytest.mark.parametrize("old", MOVED)
def test_an_old_path_gives_the_moved_module(old):
    module = importlib.import_module(old)
    assert module is importlib.import_module(MOVED[old])
    assert module.__spec__.name == module.__name__ == MOVED[old]


def test_an_old_path_can_be_the_first_import_and_gives_no_warning():
    program = (
        "from aegis_cluster.subscriber import Subscriber\n"
        "import aegis_cluster.cli.explain.gather\n"
        "from aegis_cluster import Subscriber as found\n"
        "assert Subscriber is found\n"
        "assert aegis_cluster.cli.explain.gather.__name__ == "
        " 'aegis_cluster.monitoring.explain.gather'\n"
    )
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)


def test_a_parent_of_an_earlier_release_can_start_a_child_by_old_paths():
    tie = "aegis_cluster.basics.orphans", str(os.getpid())
    command = [sys.executable, "-m", *tie, "aegis_cluster.cli", "--version"]
    assert subprocess.check_output(command, text=True).startswith("aegis")


@pytest.mark.parametrize(
    ("module", "name"),
    [("engine_calls", "EngineStats"), ("scheduling.schedule", "Schedule"), ("worker", "Worker")],
)
def test_a_pickle_finds_its_class_by_an_old_path(module, name):
    found = pickle.loads(f"caegis_cluster.{module}\n{name}\n.".encode())
    assert found is getattr(importlib.import_module("aegis_cluster"), name)
