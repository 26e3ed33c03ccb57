"""A directory in which tests run the program `aegis`, and start clusters of real processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil

from aegis_cluster.node.directory.run_file import read_run_file
from aegis_cluster.node.local_cluster.node_files import LocalNode, load_nodes

ROOT = Path(__file__).parents[1]
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}


class Directory:
    """A directory with a cluster in it, in which the program `aegis` is run."""

    def __init__(self, path: Path, base_port: int) -> None:
        self.path = path
        self.base_port = base_port
        path.mkdir(exist_ok=True)

    def start(self, *arguments: str, **options: Any) -> subprocess.Popen[bytes]:
        """Start `aegis` with these arguments."""
        return subprocess.Popen(
            [sys.executable, "-m", "aegis_cluster.cli", *arguments],
            cwd=self.path,
            env=ENVIRONMENT,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            **options,
        )

    def run(self, *arguments: str, code: int = 0) -> str:
        """Run `aegis` to its end, check its exit code, and return its output, or its errors if it
        had to fail."""
        with self.start(*arguments, stdin=subprocess.DEVNULL) as process:
            out, error = process.communicate(timeout=100)
        assert process.returncode == code, f"{arguments}: {error.decode()}"
        return (error if code else out).decode()

    def kafka_login(self) -> dict[str, str]:
        """Add an administrator, and return the settings with which librdkafka logs in as that."""
        password = "a long password"
        words = ("user", "add", "tester", "--admin", "--replace")
        with self.start(*words, stdin=subprocess.PIPE) as process:
            _, error = process.communicate(f"{password}\n".encode(), timeout=100)
        assert process.returncode == 0, error.decode()
        login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        return login | {"sasl.username": "tester", "sasl.password": password}

    def up(self, *, code: int = 0) -> str:
        return self.run(
            "cluster", "up", "--nodes", "3", "--base-port", f"{self.base_port}", code=code
        )

    def status(self) -> dict[str, Any]:
        view: dict[str, Any] = json.loads(self.run("cluster", "status", "--json"))
        return view

    def alive(self) -> list[str]:
        return [node["name"] for node in self.status()["nodes"] if node["alive"]]

    def in_sync(self, topic: str) -> bool:
        found = json.loads(self.run("topic", "describe", topic, "--json"))
        return all(
            set(partition["in_sync"]) == set(partition["replicas"])
            for partition in found["partitions"]
        )

    def nodes(self) -> list[LocalNode]:
        return load_nodes(self.path)

    def processes(self, name: str) -> list[psutil.Process]:
        """Return the supervisor of a node and its children, the shards first."""
        (node,) = (node for node in self.nodes() if node.name == name)
        run = read_run_file(node.config.data)
        assert run is not None
        supervisor = psutil.Process(run.mark.pid)
        return [supervisor, *sorted(supervisor.children(), key=_is_no_shard)]

    def consume(self, topic: str, *options: str) -> list[dict[str, Any]]:
        arguments = ("--from", "earliest", "--to-end", "--format", "json", *options)
        lines = self.run("consume", topic, *arguments).splitlines()
        return [json.loads(line) for line in lines]


def _is_no_shard(process: psutil.Process) -> bool:
    try:
        return "--shard" not in process.cmdline()
    except psutil.Error:
        return True
