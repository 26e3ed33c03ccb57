"""The examples in the help of each command, and the commands that pages do not run, are valid."""

from __future__ import annotations

import re
import shlex

import click
import pytest

from aegis_cluster.cli.app import app
from tests.pages.blocks import ROOT, blocks


def commands(group, path):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group) and not command.hidden:
            yield from commands(command, f"{path} {name}")
        elif not command.hidden:
            yield f"{path} {name}", command


COMMANDS = dict(commands(app, "aegis"))
REMARK = re.compile(r" {2,}\(.*\)$", re.MULTILINE)


@pytest.mark.parametrize("path", COMMANDS)
def test_a_command_has_examples_with_its_own_arguments_and_options(path: str) -> None:
    paragraphs = COMMANDS[path].help.split("\n\n")
    code = REMARK.sub(
        "",
        "\n".join(paragraph for paragraph in paragraphs if re.search(r"\x08\s+Example", paragraph)),
    )
    examples = re.findall(rf'{path}\b((?:"[^"\n]*"|[^\n|<>)#])*)', code.replace("\\\n", ""))
    assert examples
    command = COMMANDS[path]
    for example in examples:
        parser = command.make_parser(click.Context(command))
        given, left, _ = parser.parse_args(shlex.split(example))
        assert left == []
        for parameter in command.params:
            value = given.get(parameter.name)
            assert isinstance(value, str | list | tuple) or not parameter.required, (
                example,
                parameter.name,
            )
            if isinstance(value, str) and isinstance(parameter.type, click.Choice):
                parameter.type.convert(value, parameter, None)


def test_commands_in_fragments_have_only_existing_options() -> None:
    fragments = "".join(
        block.text.replace("\\\n", "")
        for page in ROOT.glob("docs/**/*.md")
        for block in blocks(page.read_text("utf-8"))
        if block.language == "sh"
    )
    lines = re.findall(r"""^aegis (?:"[^"]*"|'[^']*'|[^\n|<>&#])*""", fragments, re.MULTILINE)
    assert lines
    for line in lines:
        paths = [path for path in COMMANDS if f"{line} ".startswith(f"{path} ")]
        assert paths, line
        command = COMMANDS[paths[0]]
        parser = command.make_parser(click.Context(command))
        _, left, _ = parser.parse_args(shlex.split(line.removeprefix(paths[0])))
        assert left == [], line
