"""Renders the help of every command as Markdown."""

from __future__ import annotations

import inspect
import textwrap
from typing import TYPE_CHECKING, Final

import click

from aegis_cluster.cli.app import app
from tools.site.markdown import escaped

if TYPE_CHECKING:
    from collections.abc import Iterator

UNWRAPPED: Final = "\b\n"
"""The start of a paragraph whose lines click keeps."""
CONNECTION_OPTIONS: Final = {"--bootstrap", "--secret-file", "--client-key", "--server-keys"}


def render_commands() -> str:
    """Return a table of the top-level commands, and a section for each command."""
    root = click.Context(app, info_name="aegis", **app.context_settings)
    rows = ["| Command | Purpose |", "|---|---|"]
    publish = next(child for child in _children(root) if child.info_name == "publish")
    shared = [line for name, line in _options(publish).items() if name in CONNECTION_OPTIONS]
    sections = ["## Connection options", "\n".join(shared)]
    for child in _children(root):
        purpose = child.command.get_short_help_str(limit=200)
        rows.append(f"| [`{child.command_path}`](#aegis-{child.info_name}) | {purpose} |")
        sections.extend(_paragraphs(child, shared, level=2))
    return "\n\n".join(["\n".join(rows), *sections])


def _children(context: click.Context) -> Iterator[click.Context]:
    if isinstance(group := context.command, click.Group):
        for name in sorted(group.list_commands(context)):
            command = group.get_command(context, name)
            if command and not command.hidden:
                yield click.Context(command, context, info_name=name)


def _options(context: click.Context) -> dict[str, str]:
    """Return a list item for each option, by the option's name."""
    return {
        option.opts[0]: f"- `{record[0]}`: {escaped(record[1])}"
        for option in context.command.params
        if isinstance(option, click.Option) and (record := option.get_help_record(context))
    }


def _paragraphs(context: click.Context, shared: list[str], level: int) -> Iterator[str]:
    """Yield the sections of a command and its subcommands, with a link for `shared` options."""
    command = context.command
    yield f"{'#' * level} {context.command_path}"
    yield f"`{context.command_path} {' '.join(command.collect_usage_pieces(context))}`"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        if paragraph.startswith(UNWRAPPED):
            yield f"```text\n{textwrap.dedent(paragraph.removeprefix(UNWRAPPED))}\n```"
        else:
            yield escaped(paragraph)
    options = list(_options(context).values())
    if set(shared) <= set(options):
        options = [line for line in options if line not in shared]
        options.append("- The [connection options](#connection-options).")
    if options:
        yield "\n".join(options)
    for child in _children(context):
        yield from _paragraphs(child, shared, level + 1)
