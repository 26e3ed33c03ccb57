"""Command lines of `aegis`, as a user who agrees to every question would run them."""

from __future__ import annotations

from collections.abc import Sequence

import click

from aegis_cluster.cli.app import app


def with_yes(words: Sequence[str]) -> list[str]:
    """Add `--yes` if the command has that option."""
    command: click.Command | None = app
    for word in words:
        if isinstance(command, click.Group):
            command = command.get_command(click.Context(command), word)
    asks = command is not None and any("--yes" in option.opts for option in command.params)
    return [*words, "--yes"] if asks else [*words]
