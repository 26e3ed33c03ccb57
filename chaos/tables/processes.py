"""Runs a trial on three real nodes with keys, and kills workers, the connector and nodes."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from aegis_cluster.bench.stage import running_stage
from aegis_cluster.cli.connection import cluster_status
from aegis_cluster.host import children
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from chaos.cdc.programs import Programs
from chaos.keys import using_keys
from chaos.tables.trial import Trial


def _start(*arguments: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(children.python_command(__name__, *arguments))


async def play(source: str, seed: int, directory: Path, *, in_sql: bool = False) -> None:
    """Raise `AssertionError` if a result is wrong. source: the address of an empty database."""
    trial = Trial(source, seed, directory, in_sql=in_sql)
    programs = Programs()
    kind = "views" if in_sql else "tables"
    with using_keys(directory, True), ExitStack() as stack:
        async with running_stage(directory, "fsync", 1, probe=cluster_status, secure=True) as stage:
            stack.callback(programs.end)
            await trial.prepare(stage.engine)
            for role in ("connector", "worker", "worker"):
                arguments = source, str(seed), str(directory), kind, role, bootstrap_of(stage.nodes)
                programs.begin(role, partial(_start, *arguments))
            await trial.write_some(20)
            for victim in trial.rng.sample(["connector", "worker", "worker", "node"], 4):
                await trial.await_equal(stage.engine)
                await trial.write_some(20)
                if victim == "node":
                    name = trial.rng.choice(stage.nodes).name
                    await asyncio.to_thread(stage.cluster.kill, name)
                    await asyncio.to_thread(stage.cluster.restart, name)
                else:
                    programs.kill(victim, trial.rng)
                    programs.keep_up()
                await trial.write_some(20)
            await trial.await_equal(stage.engine)


if __name__ == "__main__":
    address, number, place, kind, *how = sys.argv[1:]
    asyncio.run(Trial(address, int(number), Path(place), in_sql=kind == "views").serve(*how))
