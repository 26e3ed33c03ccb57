"""Lets a release from the project's history write the files that its folder lacks.

python -m tests.released.record 0.6.0
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from aegis_cluster import versions
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes
from chaos.rolling.programs import Program, released
from tests.integration.golden import pack
from tests.released import FOLDER, gateways, secret_cluster, stopped, topics


def run(program: Program, module: str, *arguments: object, **options) -> str:
    """Run a module with the code of a release; return its output."""
    command = [sys.executable, "-P", "-m", module, *map(str, arguments)]
    return subprocess.check_output(command, env=program.environment, text=True, **options)


def never_finalized(program: Program, folder: Path) -> None:
    """Let the release fill a directory that the first one has created."""
    run(released("0.1.0"), "tests.released.program", folder, "begin")
    run(program, "tests.released.program", folder)


def cluster(program: Program, folder: Path) -> None:
    """Fill three nodes through all their listeners, and stop them."""
    try:
        program.aegis(folder, "cluster", "up", "--base-port", str(stopped.BASE_PORT))
        run(program, "tests.released.program", folder, "store", bootstrap_of(load_nodes(folder)))
        add = "aegis_cluster.cli", "user", "add", gateways.USER
        run(program, *add, input=gateways.PASSWORD, cwd=folder)
        program.aegis(folder, "cluster", "down")
        stopped.add_doors(folder)
        program.aegis(folder, "cluster", "up")
        run(program, "tests.released.gateways", "store", *stopped.listeners_of(folder))
    finally:
        program.aegis(folder, "cluster", "down")


def never_finalized_cluster(program: Program, folder: Path) -> None:
    """Let the release fill three nodes that 0.2 has founded, the first one with users."""
    founder = released("0.2.0")
    try:
        founder.aegis(folder, "cluster", "up", "--base-port", str(stopped.BASE_PORT))
    finally:
        founder.aegis(folder, "cluster", "down")
    cluster(program, folder)


def with_django(program: Program, verb: str, folder: Path) -> str:
    return run(program, "tests.released.tasks", verb, folder)


def module_of(name: str, *words: str):
    return lambda program, folder: run(program, f"tests.released.{name}", *words, folder)


TEXTS = {
    "public.json": "describe",
    "manual.json": "manual",
    "defaults.json": "defaults",
    "outputs.json": "outputs one-node",
    "three-nodes.json": "outputs three-nodes",
    "routes.json": "routes",
}
ARCHIVES = {
    "data.tar.gz": module_of("program"),
    "capture.tar.gz": module_of("capture"),
    "doors.tar.gz": module_of("gateways", "store"),
    "never-finalized.tar.gz": never_finalized,
    "cluster.tar.gz": cluster,
    "shop.tar.gz": module_of("shop"),
    "reports.tar.gz": module_of("reports", "sqlite"),
    "postgres.tar.gz": module_of("reports", "postgres"),
    "django.tar.gz": lambda program, folder: with_django(program, "store", folder),
    "jobs.tar.gz": module_of("jobs"),
    "celery.tar.gz": module_of("celery_tasks", "store"),
    "views.tar.gz": module_of("views"),
    "typed-tasks.tar.gz": module_of("typed_tasks"),
    "dialect.tar.gz": module_of("dialect"),
    "secret-cluster.tar.gz": secret_cluster.store,
    "never-finalized-cluster.tar.gz": never_finalized_cluster,
    "workflows.tar.gz": module_of("workflows"),
    "definitions.tar.gz": module_of("definitions"),
    "topics.tar.gz": topics.store,
}
SINCE = {
    "doors.tar.gz": 2,
    "never-finalized.tar.gz": 2,
    "shop.tar.gz": 3,
    "reports.tar.gz": 4,
    "postgres.tar.gz": 4,
    "django.tar.gz": 4,
    "jobs.tar.gz": 5,
    "celery.tar.gz": 5,
    "views.tar.gz": 5,
    "secret-cluster.tar.gz": 5,
    "typed-tasks.tar.gz": 6,
    "dialect.tar.gz": 6,
    "never-finalized-cluster.tar.gz": 7,
    "workflows.tar.gz": 7,
    "definitions.tar.gz": 7,
    "topics.tar.gz": 7,
}
"""The first release that has an archive, unless all have it."""


def text_of(program: Program, name: str, *arguments: object) -> str:
    """Return what a program writes into one of the JSON files."""
    return run(program, *f"tests.released.{TEXTS[name]}".split(), *arguments)


def missing(release: str) -> list[str]:
    """The files that the folder of a release lacks. Only the last one keeps its interfaces."""
    number = versions.release_of(release)
    names = [name for name in ARCHIVES if SINCE.get(name, versions.FIRST) <= number]
    names += TEXTS if number == versions.PREVIOUS else ()
    return sorted(name for name in names if not (FOLDER / release / name).exists())


def record(release: str) -> None:
    program = released(release)
    (FOLDER / release).mkdir(exist_ok=True)
    for name in missing(release):
        if name in TEXTS:
            (FOLDER / release / name).write_text(text_of(program, name))
        else:
            folder = Path(tempfile.mkdtemp())
            ARCHIVES[name](program, folder)
            pack(folder, FOLDER / release / name)
            shutil.rmtree(folder)


if __name__ == "__main__":
    record(sys.argv[1])
