"""`manage.py aegis_worker`: `aegis worker`, with Django set up in each process."""

from __future__ import annotations

import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from aegis_cluster.cli.app import run
from aegis_cluster.cli.worker_command import worker
from aegis_cluster.client.location import locate
from aegis_cluster.errors import AegisError
from aegis_cluster.integrations.django import WORKER_VARIABLE, setup
from aegis_cluster.sync import StreamingEngine

if TYPE_CHECKING:
    from argparse import ArgumentParser

APP: Final = "aegis_cluster.integrations.django"
PASSED_ON: Final = {
    str(option.name): option
    for option in worker.params
    if isinstance(option, click.Option) and not option.hidden
}


class Command(BaseCommand):
    help = "Run the tasks and schedules of TASKS, or your own workers, until Ctrl-C or SIGTERM."

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add(
            "target", nargs="?", metavar="MODULE:VARIABLE", help="As for `aegis worker`, not TASKS."
        )
        add("--backend", default="default", help="The alias in TASKS.")
        add("--queue", action="append", default=[], dest="queues", help="Default: all of QUEUES.")
        for name, option in PASSED_ON.items():
            action = "store_true" if option.is_flag else "store"
            add(*option.opts, dest=name, action=action, help=(option.help or "").replace("%", "%%"))

    def check(self, *args: Any, **options: Any) -> None:
        # Each worker process repeats `manage.py` for its setup, and stops at `handle`.
        if not setup.is_repeating:  # or each process would print the warnings again
            super().check(*args, **options)

    def handle(self, **options: Any) -> None:
        if setup.is_repeating:
            raise setup.CommandReached
        if not options["target"]:
            configured = _bootstrap_of(options["backend"])
            options["bootstrap"] = options["bootstrap"] or configured
        given = {name: options.get(name) for name in ("target", "backend", "queues", "skip_checks")}
        given["started_by"] = setup.command_line(type(self).__module__.rpartition(".")[2])
        os.environ[WORKER_VARIABLE] = json.dumps(given | {"path": list(map(str, sys.path))})
        words = ["worker", f"{APP}.worker:jobs"]
        for name, option in PASSED_ON.items():
            if options[name]:
                words += option.opts[:1] if option.is_flag else [option.opts[0], str(options[name])]
        _create_directory(options["bootstrap"])
        connections.close_all()  # those of the checks
        if code := run(words):
            sys.exit(code)


def _create_directory(bootstrap: str | None) -> None:
    """The worker may start before the first request, and `aegis` creates no directory."""
    with suppress(AegisError, OSError):  # the command then reports it
        # A path, instead of addresses, is the data directory of an embedded node.
        if isinstance(place := locate(bootstrap, None), Path) and not place.exists():
            StreamingEngine.connect(place).start().close()


def _bootstrap_of(alias: str) -> str | None:
    from django.tasks import task_backends

    from aegis_cluster.integrations.django.backend import TaskBackend

    if alias not in task_backends or not isinstance(backend := task_backends[alias], TaskBackend):
        raise CommandError(f'Set TASKS = {{"{alias}": {{"BACKEND": "{APP}.TaskBackend"}}}}.')
    return backend.bootstrap
