"""Guesses what was meant by a command or an option that does not exist."""

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches
from typing import Final

import click

_SAME: Final = (
    ("publish", "produce", "send", "pub", "put", "write", "load", "import"),
    ("consume", "read", "subscribe", "sub", "tail", "cat"),
    ("queue", "queues", "subscription", "subscriptions"),
    ("delayed", "later"),
    ("dead", "parked", "failed"),
    ("txn", "transaction", "transactions"),
    ("up", "run", "start", "serve"),
    ("down", "stop"),
    ("list", "ls"),
    ("describe", "status", "show", "info"),
    ("create", "add", "new"),
    ("delete", "remove", "rm", "drop"),
    ("alter", "update", "edit"),
    ("load", "read"),
    ("--json", "--format", "--output"),
    ("--count", "--limit", "--max-messages", "-n"),
    ("--from", "--from-beginning", "--offset", "--since", "--start"),
    ("--bootstrap", "--bootstrap-server", "--brokers", "-b"),
    ("--replication-factor", "--replicas"),
    ("--processes", "--workers"),
    ("--yes", "--force", "-y"),
    ("--help", "help"),
    ("--version", "version"),
)
"""Words for the same thing, here and in other programs."""
_SIMILAR: Final = 0.7
"""The least share of common letters in a mistyped word."""


def suggest_commands(word: str, context: click.Context) -> list[str]:
    """Suggest replacements for a word that the command of this context does not know."""
    options = [name for parameter in context.command.get_params(context) for name in parameter.opts]
    commands = list(getattr(context.command, "commands", ()))
    known = [*commands, *(name for name in options if name.startswith("--"))]
    same = [other for words in _SAME if word in words for other in words]
    if matches := [name for name in known if name in same]:
        return matches
    if context.parent is None:
        inner = list(_inner_commands(context))
        for words in ([word], same):
            if matches := [f"aegis {group} {name}" for group, name in inner if name in words]:
                return matches
    # Dashes would make all short options look alike.
    bare = {name.lstrip("-"): name for name in reversed(known)}
    return [bare[match] for match in get_close_matches(word.lstrip("-"), bare, cutoff=_SIMILAR)]


def _inner_commands(context: click.Context) -> Iterator[tuple[str, str]]:
    """The names of all groups, each with the name of a command in it."""
    root = context.command
    assert isinstance(root, click.Group)
    for group in root.list_commands(context):
        command = root.get_command(context, group)
        if isinstance(command, click.Group) and not command.hidden:
            yield from ((group, name) for name in command.commands)
