"""Programs for release 0.1.0 can import modules from their old paths."""

import importlib
import subprocess
import sys

import pytest

from aegis_cluster._moved import MOVED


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
        "assert aegis_cluster.cli.explain.gather.__name__ == 'aegis_cluster.explain.gather'\n"
    )
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True)
