"""A command skips the last garbage collection only if it has run none of its user's code."""

import subprocess
import sys

import pytest

PROGRAM = """
from aegis_cluster import TaskQueue

tasks = TaskQueue("mails")


class Audit:
    file = open("audit.txt", "w")


Audit.file.write("imported")
"""


@pytest.mark.processes
def test_a_file_that_the_users_module_leaves_open_is_flushed(tmp_path):
    (tmp_path / "app.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "aegis_cluster.cli", "plan", "app:tasks", "--bootstrap=./data"]
    subprocess.run(command, cwd=tmp_path, check=False, capture_output=True)
    assert (tmp_path / "audit.txt").read_text() == "imported"
