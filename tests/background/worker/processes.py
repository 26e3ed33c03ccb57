"""Runs programs such as `aegis worker` beside a test, with their output in a file."""

from __future__ import annotations

import subprocess
import sys
from contextlib import contextmanager, suppress

import psutil

from tests.cluster_directory import ENVIRONMENT
from tests.waiting import WAIT_MAX_S, wait_until

WORKER = ("aegis_cluster.cli", "worker")


class Program:
    def __init__(self, process, output):
        self.process = process
        self._output = output

    @property
    def said(self):
        return self._output.read_text(encoding="utf-8")

    def until_it_says(self, text, times=1):
        wait_until(lambda: self.process.poll() is not None or self.said.count(text) >= times, text)
        assert self.said.count(text) >= times, self.said

    def children(self):
        return psutil.Process(self.process.pid).children()

    def code(self):
        return self.process.wait(WAIT_MAX_S)


@contextmanager
def program(directory, *module, **variables):
    """Run `python -m` in a process group of its own, and kill what is left at the end."""
    output = directory / f"output-{len(list(directory.glob('output-*')))}"
    with (
        output.open("wb") as file,
        subprocess.Popen(
            [sys.executable, "-m", *module],
            cwd=directory,
            env=ENVIRONMENT | variables,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield Program(process, output)
        finally:
            if process.poll() is None:
                parent = psutil.Process(process.pid)
                for started in (parent, *parent.children(recursive=True)):
                    with suppress(psutil.NoSuchProcess):
                        started.kill()
