"""The turn of one system: it is started, loaded, measured and stopped.

As a program it takes the system's module and the turn as JSON, and prints the figures as JSON.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from aegis_cluster.bench.figures import FSYNC
from aegis_cluster.bench.run import describe_machine
from aegis_cluster.cli.bench import run_until_sigterm
from aegis_cluster.errors import AegisError
from peers.rows import ROWS, WARM_S_MAX, measure

if TYPE_CHECKING:
    from collections.abc import Callable

TURN_S: Final = 300.0
"""The longest time for a turn, besides its load."""


class Turn(NamedTuple):
    """place: where the nodes' directory is made. seconds: for each row of a round."""

    place: str
    durability: str
    seconds: float
    rounds: int
    is_encrypted: bool = False


async def take(module: Any, turn: Turn, tell: Callable[[str], None]) -> dict[str, list[float]]:
    """Return the figures of a system, by row."""
    options = {"encrypted": True} if turn.is_encrypted else {}
    with tempfile.TemporaryDirectory(dir=turn.place) as directory:
        async with (
            asyncio.timeout(TURN_S + WARM_S_MAX + 2 * len(ROWS) * turn.rounds * turn.seconds),
            module.running(Path(directory), synced=turn.durability == FSYNC, **options) as system,
        ):
            loaded_s = getattr(module, "LOADED_S", 0.0)
            return await measure(system, turn.seconds, turn.rounds, loaded_s, tell)


def main(module: str, turn: str) -> None:
    tell = partial(click.echo, err=True)
    work = take(import_module(f"peers.{module}"), Turn(**json.loads(turn)), tell)
    try:
        click.echo(json.dumps([run_until_sigterm(work), describe_machine()["compiled"]]))
    except (AegisError, TimeoutError, KeyboardInterrupt) as error:
        sys.exit(f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
