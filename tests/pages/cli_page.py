"""The text of docs/cli.md: each command with its help, its examples and its options."""

from __future__ import annotations

import inspect
import re
import textwrap
from typing import TYPE_CHECKING, Final

import click

from aegis_cluster.cli.app import app

if TYPE_CHECKING:
    from collections.abc import Iterator

INTRODUCTION: Final = """\
`aegis COMMAND --help` prints the same texts, and `source <(aegis completion bash)` completes what \
you type. The exit code is 0 for success, 1 for a failure, 2 for wrong arguments or settings, and \
130 after Ctrl-C. Errors go to standard error; `AEGIS_DEBUG=1` adds a traceback."""
SHARED: Final = ("--bootstrap", "--client-key", "--server-keys", "--timeout", "--json")
"""Options that most commands have; the page explains them once."""
REMARK: Final = re.compile(r" {2,}\((.*)\)$", re.MULTILINE)
"""What the help says in brackets behind an example."""


def parts() -> Iterator[str]:
    """Return the headings, paragraphs and blocks of the page."""
    top = _subcommands(app)
    yield INTRODUCTION
    rows = [f"| [`{name}`](#aegis-{name}) | {_help(one)[0]} |" for name, one in top.items()]
    yield "\n".join(["| command | what it does |", "| --- | --- |", *rows])
    yield "## Common options"
    usual = {one.opts[-1]: one for one in _options(commands()["aegis topic list"])}
    yield "\n".join(_option(usual[name]) for name in SHARED)
    for path, command in commands().items():
        yield from _section(path, command)


def commands(group: click.Group = app, path: str = "aegis") -> dict[str, click.Command]:
    """Return all commands by the words that call them; a group comes before its commands."""
    found = {}
    for name, command in _subcommands(group).items():
        found[f"{path} {name}"] = command
        if isinstance(command, click.Group):
            found |= commands(command, f"{path} {name}")
    return found


def _subcommands(group: click.Group) -> dict[str, click.Command]:
    context = click.Context(group)
    names = group.list_commands(context) if group is app else group.commands
    found = {name: group.get_command(context, name) for name in names}
    return {name: one for name, one in found.items() if one is not None and not one.hidden}


def _section(path: str, command: click.Command) -> Iterator[str]:
    yield f"{'#' * len(path.split())} `{path}`"
    summary, *rest = _help(command)
    yield summary
    if words := [one for one in command.params if isinstance(one, click.Argument)]:
        yield f"Usage: `{path} {' '.join(map(_argument, words))}`"
    yield from rest
    options = _options(command)
    lines = [_option(one) for one in options if one.opts[-1] not in SHARED]
    if shared := [f"`{one.opts[-1]}`" for one in options if one.opts[-1] in SHARED]:
        lines.append(f"- [Common options](#common-options): {', '.join(shared)}")
    if lines:
        yield "\n".join(lines)


def _help(command: click.Command) -> list[str]:
    """Return the paragraphs of the help. Those that click leaves unwrapped become code."""
    found = []
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        text, code = paragraph, ""
        if paragraph.startswith("\b"):
            text, code = re.split(r"^(?= )", paragraph[1:] + "\n ", maxsplit=1, flags=re.MULTILINE)
        text, code = " ".join(text.split()), textwrap.dedent(code).strip("\n")
        if text not in {"", "Example:", "Examples:"}:
            found.append(text)
        if code and text.startswith("Example"):
            found.append("```sh\n" + REMARK.sub(r"  # \1", code) + "\n```")
        elif code:
            found.append(f"```\n{code}\n```")
    return found


def _argument(one: click.Argument) -> str:
    name = (one.metavar or str(one.name).upper()).strip("[]")
    return name if one.required else f"[{name}]"


def _options(command: click.Command) -> list[click.Option]:
    return [one for one in command.params if isinstance(one, click.Option) and not one.hidden]


def _option(one: click.Option) -> str:
    about = " ".join((one.help or "").split())
    default = one.to_info_dict()["default"]
    if "default:" not in about and not one.is_flag and isinstance(default, str | int | float):
        about += f" [default: {default}]"
    if one.required:
        about += " [required]"
    return f"- `{_spelt(one)}`: {about.strip()}"


def _spelt(one: click.Option) -> str:
    name = one.opts[-1]
    if one.is_flag:
        return name
    if isinstance(one.type, click.Choice):
        return f"{name} {'|'.join(map(str, one.type.choices))}"
    return f"{name} {one.metavar or one.type.name.upper().replace(' RANGE', '')}"
