"""The generated pages are up to date."""

from __future__ import annotations

import re
import shlex

import click
import pytest

from tests.pages.blocks import blocks
from tests.pages.cli_page import commands
from tests.pages.made import DOCS, PAGES

COMMANDS = {path: one for path, one in commands().items() if not isinstance(one, click.Group)}


@pytest.mark.parametrize("page", PAGES)
def test_a_generated_page_is_up_to_date(page: str) -> None:
    """If this fails, run `python -m tests.pages.made`."""
    assert (DOCS / page).read_text("utf-8") == PAGES[page]()


@pytest.mark.parametrize("path", COMMANDS)
def test_a_command_has_examples_with_its_own_arguments_and_options(path: str) -> None:
    page = (DOCS / "cli.md").read_text("utf-8").partition(f"# `{path}`\n")[2].partition("\n##")[0]
    code = "".join(block.text for block in blocks(page) if block.language == "sh")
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
