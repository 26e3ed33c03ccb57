"""The examples in the help of each command are valid."""

from __future__ import annotations

import re
import shlex

import click
import pytest

from aegis_cluster.cli.app import app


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
    code = REMARK.sub("", "\n".join(one for one in paragraphs if re.search(r"\x08\s+Example", one)))
    examples = re.findall(rf'{path}\b((?:"[^"\n]*"|[^\n|<>)#])*)', code.replace("\\\n", ""))
    assert examples
    command = COMMANDS[path]
    for example in examples:
        parser = command.make_parser(click.Context(command))
        given, left, _ = parser.parse_args(shlex.split(example))
        assert left == []
        for one in command.params:
            value = given.get(one.name)
            assert isinstance(value, str | list | tuple) or not one.required, (example, one.name)
            if isinstance(value, str) and isinstance(one.type, click.Choice):
                one.type.convert(value, one, None)
