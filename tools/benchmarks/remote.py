"""Starts a `player` with the build that its side needs, and sends it requests."""

from __future__ import annotations

import json
import os
import select
import shutil
import sys
import tempfile
import zlib
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil

from aegis_cluster.errors import ConfigError, Unavailable
from aegis_cluster.host import children
from aegis_cluster.host.process_tree import ProcessTree
from chaos.rolling.programs import ROOT, NotThere, Program, released
from tools.backend import compiler, extension
from tools.benchmarks.sides import COMPILED, PURE, SIDES

STOP_S: Final = 60.0
_RELEASED_CODEC: Final = Path("aegis_cluster/wire/compiled_codec.pyx")
"""The source of the extension up to release 0.7."""
CLIENT, BROKERS, GATEWAYS, OTHERS = "client", "brokers", "gateways", "others"
_KINDS: Final = {
    "aegis_cluster.node.shard_main": BROKERS,
    "kafka.Kafka": BROKERS,
    "aegis_cluster.kafka": GATEWAYS,
}
"""By a word of a process's command line."""


def program_of(build: str) -> Program:
    """Raises `ConfigError` if that build of this project is not there."""
    if build not in ("", PURE, COMPILED):
        try:
            program = released(build)
        except NotThere as error:
            raise ConfigError(str(error).rstrip(".")) from None
        return _with_codec(program) if (program.source / _RELEASED_CODEC).exists() else program
    if build == COMPILED and not os.environ.get("AEGIS_HAS_COMPILED"):
        raise ConfigError("./tools/bench compiles it, with a C compiler and without --pure")
    return Program(build, ROOT / "build" / "compiled" if build == COMPILED else ROOT)


def _with_codec(program: Program) -> Program:
    """Return a copy of a release with its compiled codec, as `pip install` gives it."""
    copy = ROOT / "build" / "releases" / program.source.name
    module = copy / _RELEASED_CODEC.with_suffix(compiler.SUFFIX)
    if not module.exists():
        shutil.copytree(program.source, copy, dirs_exist_ok=True)
        checksum = zlib.crc32((copy / _RELEASED_CODEC).read_bytes())
        extension.compile_module(copy, _RELEASED_CODEC, checksum, module)
    return Program(program.version, copy)


def _kind_of(process: psutil.Process) -> str:
    words = process.cmdline()
    return next((kind for word, kind in _KINDS.items() if word in words), OTHERS)


class Remote:
    """The player of a side. limit_s: for each request.

    variables, first_path: for its environment, and the start of its PYTHONPATH.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        limit_s: float,
        variables: dict[str, str] | None = None,
        first_path: Path | None = None,
    ) -> None:
        self._side, self._limit_s = SIDES[name], limit_s
        self._program = program_of(self._side.build)
        self._place = tempfile.TemporaryDirectory(prefix="aegis-peers-", dir=directory)
        command = [sys.executable, "-P", "-m", "tools.benchmarks.player"]
        environment = self._program.environment | (variables or {})
        if first_path is not None:
            environment["PYTHONPATH"] = f"{first_path}{os.pathsep}{environment['PYTHONPATH']}"
        self._process, self._tree = ProcessTree.new().start(
            command, environment, cwd=self._place.name, bufsize=0
        )

    def start(self, *, synced: bool) -> None:
        """Start the system. Raises `Unavailable`."""
        options = {"synced": synced} | ({"encrypted": True} if self._side.is_encrypted else {})
        package, is_compiled = self.ask("start", self._side.module, options)
        wanted = self._program.source, self._side.build == COMPILED
        if (Path(package).parent, is_compiled) != wanted:
            raise Unavailable(f"It runs another build than its own, from {package}.")

    def ask(self, *request: object) -> Any:
        """Raises `Unavailable`."""
        requests, answers, line = self._process.stdin, self._process.stdout, b""
        assert requests is not None
        assert answers is not None
        with suppress(BrokenPipeError):
            requests.write(json.dumps([self._limit_s, *request]).encode() + b"\n")
            if select.select([answers], [], [], self._limit_s + STOP_S)[0]:
                line = answers.readline()
        if not line:
            self._tree.kill()
            raise Unavailable("Its process has ended, or does not answer.")
        if "error" in (answer := json.loads(line)):
            raise Unavailable(answer["error"])
        return answer["result"]

    def processes(self) -> list[tuple[str, psutil.Process]]:
        """The player and the processes that it has started, each with its kind."""
        found = []
        for process in self._tree.members():
            with suppress(psutil.Error):
                kind = CLIENT if process.pid == self._process.pid else _kind_of(process)
                found.append((kind, process))
        return found

    def cpu_us(self) -> Counter[str]:
        """The CPU time so far of these processes, by kind."""
        times = Counter[str]()
        for kind, process in self.processes():
            with suppress(psutil.Error):
                times[kind] += round(sum(process.cpu_times()[:4]) * 1e6)
        return times

    def close(self) -> None:
        """End all its processes, and remove their files."""
        with self._place, self._process:
            self._process.terminate()
            children.wait_or_kill(self._process, STOP_S)
            self._tree.kill()
            self._tree.close()
