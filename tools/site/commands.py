"""The commands for mkdocs-click, which neither loads lazy ones nor knows click's `\\b`."""

from __future__ import annotations

import copy
import inspect
import re

import click

from aegis_cluster.cli.app import app

UNWRAPPED = re.compile(r"\x08\n(.*?)(?=\n\n|\Z)", re.DOTALL)


def with_markdown(command: click.Command) -> click.Command:
    """Return a copy whose help has a code block for each paragraph that click leaves unwrapped."""
    found = copy.copy(command)
    found.help = UNWRAPPED.sub(r"```text\n\1\n```", inspect.cleandoc(command.help or ""))
    if isinstance(found, click.Group):
        context = click.Context(found)
        inner = {name: found.get_command(context, name) for name in found.list_commands(context)}
        found.commands = {
            name: with_markdown(one) for name, one in inner.items() if one and not one.hidden
        }
    return found


aegis = with_markdown(app)
