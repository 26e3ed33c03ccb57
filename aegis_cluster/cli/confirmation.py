"""The one rule for commands that destroy data or endanger unread work.

They say what would be lost, and ask. Without a terminal, they need `--yes`.
"""

from __future__ import annotations

import sys
from typing import Final

import click

from aegis_cluster.basics.text.printable import escape_controls
from aegis_cluster.cli.app import CommandFailed

yes_option: Final = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def confirm(question: str) -> None:
    """Raise `CommandFailed` unless the user agrees. The question says what would be lost."""
    if sys.stdin is None or not sys.stdin.isatty():
        raise CommandFailed(
            f"{question} Nothing was changed: there is no terminal to ask on. Add --yes."
        )
    if not click.confirm(escape_controls(question), err=True):
        raise CommandFailed("Nothing was changed.")
